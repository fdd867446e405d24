//! Reads this host's IP addresses and validates the addresses that its node advertises.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    time::Duration,
};

use overlay_api::{ApiError, Code};
use overlay_cluster::{
    id::NodeId,
    member::{Contact, Vteps},
    replicated::view::ClusterView,
};
use overlay_dataplane::underlay::VtepDevice;
use overlay_kernel::{
    devices::{
        addresses,
        links::{self, LinkError},
    },
    rtnl::Handle,
};
use overlay_node::relocation::HostAddresses;
use overlay_node_runtime::api_errors as errors;
use overlay_paths::traversal::PeerRoute;
use overlay_primitives::{address::subnet::special_use, shared_map::SharedMap};
use overlay_syscalls::udp_source::stable_source_address_for;
use tokio::time::{Instant, sleep};

/// Maximum number of peer addresses to try when looking up this host's source address. Several are
/// tried because the host may have no route to a peer whose address has changed.
const MAX_ROUTE_LOOKUPS: usize = 8;

/// How long a new IPv6 address may stay tentative. Duplicate address detection takes up to 2 s with
/// the kernel's defaults.
const TENTATIVE_TIMEOUT: Duration = Duration::from_secs(5);
const TENTATIVE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Documentation addresses (RFC 5737, RFC 3849) that are used to look up the default route. No
/// packet is sent to them.
const DEFAULT_ROUTE_TARGETS: (Ipv4Addr, Ipv6Addr) = (
    Ipv4Addr::new(203, 0, 113, 1),
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1),
);

/// Reads all of this host's addresses, and the source addresses that it uses to reach the other
/// nodes in `view` on `routes`.
pub async fn read(
    view: &ClusterView,
    routes: &SharedMap<NodeId, PeerRoute>,
) -> Result<HostAddresses, LinkError> {
    read_families(&Handle::open()?, view, routes, |_| true).await
}

/// Like [`read`], but omits the source address of an IP family that `own` does not use. The search
/// for a family that no node uses visits all peers, which is too slow for a periodic poll.
pub async fn read_for_contact(
    handle: &Handle,
    view: &ClusterView,
    routes: &SharedMap<NodeId, PeerRoute>,
    own: &Contact,
) -> Result<HostAddresses, LinkError> {
    let is_used = |v4: bool| {
        let mut addresses = own.vteps.iter().chain([own.control.ip()]);
        own.is_placeholder(&view.node) || addresses.any(|it| it.is_ipv4() == v4)
    };
    read_families(handle, view, routes, is_used).await
}

/// `is_needed` selects the families of the source addresses. Its argument is `true` for IPv4.
async fn read_families(
    handle: &Handle,
    view: &ClusterView,
    routes: &SharedMap<NodeId, PeerRoute>,
    is_needed: impl Fn(bool) -> bool,
) -> Result<HostAddresses, LinkError> {
    let all = addresses::host_addresses(handle).await?;
    let others = || {
        let others = view.peers.iter().filter(|(id, _)| **id != view.node);
        // The listed address of a node in another site can be in any subnet of this host.
        let routed = routes.values().filter_map(|it| Some(it.address?.ip()));
        routed.chain(others.flat_map(|(_, peer)| peer.contact.vteps.iter()))
    };
    let source_for_family = |v4: bool| {
        let others = others().filter(move |address| address.is_ipv4() == v4);
        let towards = others.take(MAX_ROUTE_LOOKUPS).find_map(|other| {
            stable_source_address_for(other)
                .ok()
                .filter(|it| all.contains_key(it))
        });
        // The only node of a cluster has no peer to route to.
        if towards.is_some() || view.peers.len() > 1 {
            return towards;
        }
        default_address(v4, all.keys().copied())
    };
    let source_addresses: Vteps = [true, false]
        .into_iter()
        .filter(|v4| is_needed(*v4))
        .filter_map(source_for_family)
        .collect();
    Ok(HostAddresses {
        all,
        source_addresses,
    })
}

/// Returns the [`default_address`] of each IP family.
pub async fn default_addresses() -> Result<Vteps, LinkError> {
    let all = addresses::host_addresses(&Handle::open()?).await?;
    let found = [true, false].map(|v4| default_address(v4, all.keys().copied()));
    let found = found.into_iter().flatten();
    Ok(found.filter(|it| is_usable(*it)).collect())
}

/// Returns the source address of the default route, or else the only usable address in `assigned`.
fn default_address(v4: bool, assigned: impl Iterator<Item = IpAddr>) -> Option<IpAddr> {
    let default = match v4 {
        true => DEFAULT_ROUTE_TARGETS.0.into(),
        false => DEFAULT_ROUTE_TARGETS.1.into(),
    };
    if let Ok(address) = stable_source_address_for(default) {
        return Some(address);
    }
    let mut usable = assigned.filter(|address| address.is_ipv4() == v4 && is_usable(*address));
    usable.next().filter(|_| usable.next().is_none())
}

/// Converts advertised addresses to VTEPs. Fails if two addresses have the same IP family.
pub fn vteps(advertised: &[IpAddr]) -> Result<Vteps, ApiError> {
    let families = [true, false].map(|v4| advertised.iter().filter(move |ip| ip.is_ipv4() == v4));
    if families.into_iter().any(|of| of.count() > 1) {
        return Err(ApiError::new(
            Code::BadRequest,
            "cannot advertise two addresses of the same IP family",
            "specify at most one IPv4 and one IPv6 address",
        ));
    }
    Ok(advertised.iter().copied().collect())
}

/// Returns an error unless every address in `advertised` is assigned to this host. The tunnels to
/// other nodes use these addresses.
pub async fn check_assigned(advertised: &[IpAddr]) -> Result<(), ApiError> {
    let handle = Handle::open().map_err(|error| errors::internal(&error))?;
    let assigned = addresses::host_addresses(&handle).await;
    let assigned = assigned.map_err(|error| errors::internal(&error))?;
    let Some(missing) = advertised.iter().find(|it| !assigned.contains_key(*it)) else {
        return Ok(());
    };
    let usable = assigned.keys().filter(|address| is_usable(**address));
    let usable: Vec<_> = usable.map(ToString::to_string).collect();
    Err(ApiError::new(
        Code::Conflict,
        format!("cannot advertise {missing}, because this host does not have that address"),
        match usable.as_slice() {
            [] => "assign this host an address that the other nodes can reach".to_owned(),
            all => format!(
                "advertise one of this host's addresses: {}; behind NAT, nodes find each other's \
                 public addresses by themselves",
                all.join(", ")
            ),
        },
    ))
}

/// Returns the device that has each of `addresses`. Omits the addresses that this host lacks.
pub async fn devices_with(addresses: &[IpAddr]) -> Result<BTreeMap<IpAddr, VtepDevice>, ApiError> {
    let handle = Handle::open().map_err(|error| errors::internal(&error))?;
    let devices = links::list(&handle).await;
    let devices = devices.map_err(|error| errors::internal(&error))?;
    let found = addresses::vtep_devices(&handle, &devices, addresses).await;
    found.map_err(|error| errors::internal(&error))
}

fn is_usable(address: IpAddr) -> bool {
    special_use(&address.into()).is_none()
}

/// Waits until no address in `assigned` is tentative, or until [`TENTATIVE_TIMEOUT`]. A socket
/// cannot bind a tentative address.
pub async fn wait_while_tentative(assigned: &[IpAddr]) {
    let is_tentative = |address: &IpAddr| {
        address.is_ipv6()
            && UdpSocket::bind((*address, 0))
                .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    };
    let started = Instant::now();
    while assigned.iter().any(is_tentative) && started.elapsed() < TENTATIVE_TIMEOUT {
        sleep(TENTATIVE_POLL_INTERVAL).await;
    }
}

/// Like [`stable_source_address_for`], but waits for a tentative IPv6 address. Until that address is
/// usable, the kernel selects a link-local address or none.
pub async fn settled_source_address_for(other: IpAddr) -> io::Result<IpAddr> {
    let started = Instant::now();
    loop {
        let found = stable_source_address_for(other);
        let is_pending = match &found {
            Ok(address) => is_usable(other) && !is_usable(*address),
            Err(error) => error.kind() == io::ErrorKind::AddrNotAvailable,
        };
        if other.is_ipv4() || !is_pending || started.elapsed() > TENTATIVE_TIMEOUT {
            return found;
        }
        sleep(TENTATIVE_POLL_INTERVAL).await;
    }
}
