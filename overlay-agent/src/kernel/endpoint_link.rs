//! The pair of devices of a local endpoint: one end in the container, under the name and with the
//! addresses the container sees; the other on the host, bare, behind `endpoint_tx`.

use std::{collections::BTreeMap, io};

use ipnet::IpNet;
use overlay_core::{
    dataplane::{
        desired::{NetnsRef, Route},
        endpoint_name,
        objects::{Change, EndpointLink},
    },
    diagnostic::REMEDY,
};
use overlay_ebpf::abi::MacAddr;
use rtnetlink::{LinkUnspec, packet_route::link::LinkAttribute};

use self::{alias::Alias, container_side::ContainerSide};
use super::{
    addresses,
    links::{self, LinkDevice},
    netns::{self, Netns},
    rtnl::{self, Handle},
    sysctl,
};

mod alias;
mod container_side;
mod leak_guard;
mod pair;
mod routes;

pub use pair::has_netkit;

#[derive(Debug, thiserror::Error)]
pub enum EndpointLinkError {
    #[error(transparent)]
    Netlink(#[from] rtnl::RtnlError),
    #[error(transparent)]
    Link(#[from] links::LinkError),
    #[error(transparent)]
    Address(#[from] addresses::InterfaceAddressError),
    #[error(transparent)]
    Netns(#[from] netns::NetnsError),
    #[error(transparent)]
    Sysctl(#[from] sysctl::SysctlError),
    /// The container would be the host.
    #[error("endpoint {device} cannot be placed in the host's own network namespace ({netns})")]
    HostNetns { device: String, netns: String },
    #[error(
        "{netns} already has an interface {interface}{REMEDY}remove that interface, or choose \
         another interface name for the endpoint"
    )]
    InterfaceExists { interface: String, netns: String },
    /// The name of the host-side device is another's, or another endpoint's.
    #[error(
        "device {device} is {found}, not the host side of this endpoint{REMEDY}remove it (`ip link delete {device}`)"
    )]
    DeviceNameInUse { device: String, found: String },
    /// Another has a route there.
    #[error(
        "{netns} already has a route with the same destination as {route}{REMEDY}remove the \
         existing route (`ip route delete`), or omit the new route"
    )]
    RouteExists { route: Route, netns: String },
    #[error("the endpoint's namespace path and interface name are too long: they need {length} bytes \
         in the device alias, and the limit is {limit}{REMEDY}use a shorter path for the \
         namespace", limit = alias::MAX_LEN)]
    AliasTooLong { length: usize },
    #[error("cannot configure offloads on {interface} in {netns}: {error}")]
    Offloads {
        interface: String,
        netns: String,
        error: io::Error,
    },
}

/// Settings of the host side, below `net/`: until `endpoint_tx` is attached, and should it ever be
/// gone, nothing that a container sends may reach the host's IP stack. No address is on the device
/// and no route leads there, so strict reverse-path filtering refuses every source.
const HOST_SIDE_SYSCTLS: [(&str, &str, &str); 7] = [
    ("ipv6", "disable_ipv6", "1"),
    ("ipv4", "forwarding", "0"),
    ("ipv4", "rp_filter", "1"),
    ("ipv4", "arp_ignore", "8"),
    ("ipv4", "accept_local", "0"),
    ("ipv4", "drop_unicast_in_l2_multicast", "1"),
    ("ipv4", "drop_gratuitous_arp", "1"),
];

/// The endpoint pairs of this host, by host-side device.
///
/// What was changed on a pair, or cannot be examined any more, is in [`EndpointLink::altered`].
pub async fn observe(handle: &Handle) -> Result<BTreeMap<String, EndpointLink>, EndpointLinkError> {
    observe_with_scan(&links::list(handle).await?, NamespaceScan::default()).await
}

/// The pair with this host side.
pub async fn observe_one(device: &str) -> Result<Option<EndpointLink>, EndpointLinkError> {
    let Some(device) = find_host_side(&Handle::open()?, device).await? else {
        return Ok(None);
    };
    build_endpoint_link(&device, inspect_peer(&device).await?).map(Some)
}

/// As [`observe`] among these devices, without a look into the namespaces that were looked into
/// already.
pub async fn observe_with_scan(
    devices: &BTreeMap<String, LinkDevice>,
    mut scan: NamespaceScan,
) -> Result<BTreeMap<String, EndpointLink>, EndpointLinkError> {
    let mut endpoints = BTreeMap::new();
    for (name, device) in devices {
        if is_endpoint(device) {
            let inside = match scan.take(device) {
                Some(inside) => inside,
                None => inspect_peer(device).await?,
            };
            endpoints.insert(name.clone(), build_endpoint_link(device, inside)?);
        }
    }
    Ok(endpoints)
}

/// Container's ends that were found as they should be, for a look that is not done at one go: looking
/// into a thousand namespaces takes seconds.
#[derive(Debug, Default)]
pub struct NamespaceScan {
    results: BTreeMap<String, (LinkDevice, PeerInspection)>,
    /// The host sides that are still to be looked behind; `None` before they are listed.
    pending: Option<Vec<LinkDevice>>,
}

impl NamespaceScan {
    fn take(&mut self, device: &LinkDevice) -> Option<PeerInspection> {
        let (previous, inside) = self.results.remove(&device.name)?;
        is_same_device(&previous, device).then_some(inside)
    }

    /// The endpoint is changed, and has to be looked at again.
    fn invalidate(&mut self, device: &str) {
        self.results.remove(device);
    }
}

/// Of the host side itself nothing is kept.
fn is_same_device(previous: &LinkDevice, now: &LinkDevice) -> bool {
    (previous.index, &previous.kind, &previous.alias) == (now.index, &now.kind, &now.alias)
}

/// Looks into so many more namespaces; whether none is left. It may be dropped, and goes on where it
/// was.
pub async fn scan_namespaces(
    handle: &Handle,
    scan: &mut NamespaceScan,
    limit: usize,
) -> Result<bool, EndpointLinkError> {
    let pending = match &mut scan.pending {
        Some(pending) => pending,
        pending => {
            let devices = links::list(handle).await?.into_values();
            pending.insert(devices.filter(is_endpoint).collect())
        }
    };
    for _ in 0..limit {
        let Some(device) = pending.last() else {
            break;
        };
        let inside = inspect_peer(device).await?;
        let Some(device) = pending.pop() else {
            break;
        };
        // What is not as it should be is looked at once more before it is told.
        if matches!(&inside, PeerInspection::Present(_, inside) if inside.altered.is_none()) {
            scan.results.insert(device.name.clone(), (device, inside));
        }
    }
    Ok(pending.is_empty())
}

/// A process in the namespace of an endpoint that can't be reached by its name any more; `None` if there is none, or no
/// such endpoint.
pub async fn find_namespace_process(
    handle: &Handle,
    device: &str,
) -> Result<Option<u32>, EndpointLinkError> {
    let Some(device) = links::find(handle, device).await?.filter(is_endpoint) else {
        return Ok(None);
    };
    let own = Netns::current()?.id();
    for (id, pid) in netns::process_namespaces() {
        if id == own {
            continue;
        }
        // A process that has ended meanwhile is none.
        if let Ok(netns) = Netns::open(&NetnsRef::Pid(pid))
            && container_side::inspect(&netns, &device).await?.is_some()
        {
            return Ok(Some(pid));
        }
    }
    Ok(None)
}

/// The name that a container engine gave the other end of `device` in a namespace; `None` as long as it is not there. The
/// container reaches `subnets` by no other way from then on.
pub async fn secure_moved_interface(
    device: &str,
    netns: &NetnsRef,
    subnets: Vec<IpNet>,
) -> Result<Option<String>, EndpointLinkError> {
    let handle = Handle::open()?;
    let device = links::get(&handle, device).await?;
    container_side::secure_moved_interface(&Netns::open(netns)?, &device, subnets).await
}

/// Whether an interface is in the namespace of the caller.
pub fn interface_exists(interface: &str) -> bool {
    nix::net::if_::if_nametoindex(interface).is_ok()
}

fn is_endpoint(device: &LinkDevice) -> bool {
    device.name.starts_with(endpoint_name::ENDPOINT_PREFIX)
        && device.kind.is_pair()
        && device
            .alias
            .as_ref()
            .is_none_or(|alias| Alias::parse(alias).is_some())
}

/// What can be said of the container's end of a pair.
#[derive(Debug)]
enum PeerInspection {
    Incomplete,
    /// Of a container engine, which moves and sets up the container's end.
    RuntimeManaged(Alias, MacAddr),
    Unreachable(Alias, String),
    Present(Alias, ContainerSide),
}

async fn inspect_peer(device: &LinkDevice) -> Result<PeerInspection, EndpointLinkError> {
    let Some(alias) = device.alias.as_deref().and_then(Alias::parse) else {
        return Ok(PeerInspection::Incomplete);
    };
    if let NetnsRef::Runtime(mac) = alias.netns {
        return Ok(PeerInspection::RuntimeManaged(alias, mac));
    }
    let inside = match Netns::open(&alias.netns) {
        Ok(open) => container_side::inspect(&open, device).await?,
        Err(error) => return Ok(PeerInspection::Unreachable(alias, error.to_string())),
    };
    Ok(match inside {
        Some(inside) => PeerInspection::Present(alias, inside),
        None => PeerInspection::Unreachable(
            alias,
            "the container interface is not in the endpoint's network namespace".to_owned(),
        ),
    })
}

/// The pair, with its host side as it is now.
fn build_endpoint_link(
    device: &LinkDevice,
    inspection: PeerInspection,
) -> Result<EndpointLink, EndpointLinkError> {
    let (Alias { netns, .. }, inside) = match inspection {
        PeerInspection::Incomplete => {
            return Ok(unknown_endpoint_link(
                device,
                "the endpoint was only partially created".to_owned(),
            ));
        }
        PeerInspection::RuntimeManaged(Alias { netns, interface }, mac) => {
            return Ok(EndpointLink {
                netns,
                interface,
                mac,
                addresses: Default::default(),
                routes: Default::default(),
                mtu: device.mtu,
                altered: host_side_drift(device, device.mtu)?,
                implied_routes: Default::default(),
            });
        }
        PeerInspection::Unreachable(Alias { netns, interface }, reason) => {
            return Ok(EndpointLink {
                netns,
                interface,
                ..unknown_endpoint_link(device, reason)
            });
        }
        PeerInspection::Present(alias, inside) => (alias, inside),
    };
    let ContainerSide {
        interface,
        mac,
        mtu,
        addresses,
        routes,
        implied_routes,
        altered,
    } = inside;
    let altered = match altered {
        Some(altered) => Some(altered),
        None => host_side_drift(device, mtu)?,
    };
    Ok(EndpointLink {
        netns,
        interface,
        mac,
        addresses,
        routes,
        implied_routes,
        mtu,
        altered,
    })
}

/// An endpoint of which nothing but the host side is known.
fn unknown_endpoint_link(device: &LinkDevice, reason: String) -> EndpointLink {
    EndpointLink {
        netns: NetnsRef::Path(Default::default()),
        interface: String::new(),
        mac: MacAddr([0; 6]),
        addresses: Default::default(),
        routes: Default::default(),
        mtu: device.mtu,
        altered: Some(reason),
        implied_routes: Default::default(),
    }
}

fn host_side_drift(device: &LinkDevice, mtu: u32) -> Result<Option<String>, EndpointLinkError> {
    let name = &device.name;
    if !device.up {
        return Ok(Some(format!("{name} is down")));
    }
    if device.has_master {
        return Ok(Some(format!("{name} was added to a bridge, bond or VRF")));
    }
    if device.mtu != mtu {
        return Ok(Some(format!("{name} has MTU {}", device.mtu)));
    }
    for (path, value) in host_side_sysctls(name) {
        if let Some(found) = sysctl::read(&path)?
            && found != value
        {
            return Ok(Some(format!("{path} is {found}")));
        }
    }
    Ok(None)
}

fn host_side_sysctls(device: &str) -> impl Iterator<Item = (String, &'static str)> {
    HOST_SIDE_SYSCTLS
        .into_iter()
        .map(move |(family, name, value)| (format!("net/{family}/conf/{device}/{name}"), value))
}

pub(super) async fn apply_change(
    handle: &Handle,
    scan: &mut NamespaceScan,
    change: &Change<String, EndpointLink>,
) -> Result<(), EndpointLinkError> {
    scan.invalidate(change.key());
    match change {
        Change::Set(name, link) => create(handle, name, link).await,
        Change::Remove(name) => detach(handle, name).await,
    }
}

/// Makes the pair be as `wanted`: creates it, or repairs it in place. What was created and cannot be
/// completed is removed again, both ends.
pub async fn create(
    handle: &Handle,
    device: &str,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let alias = Alias {
        interface: desired.interface.clone(),
        netns: desired.netns.clone(),
    };
    let alias = alias.to_string();
    if matches!(desired.netns, NetnsRef::Runtime(_)) {
        return create_for_runtime(handle, device, &alias, desired).await;
    }
    let netns = Netns::open(&desired.netns)?;
    if netns.id() == Netns::current()?.id() && desired.netns != NetnsRef::Host {
        return Err(EndpointLinkError::HostNetns {
            device: device.to_owned(),
            netns: netns.to_string(),
        });
    }
    if alias.len() > alias::MAX_LEN {
        return Err(EndpointLinkError::AliasTooLong {
            length: alias.len(),
        });
    }
    if let Some(existing) = find_host_side(handle, device).await? {
        let peer = container_side::inspect(&netns, &existing).await?;
        if peer.is_some_and(|inside| inside.interface == desired.interface) {
            return configure_pair(handle, &existing, &alias, &netns, desired).await;
        }
        detach(handle, device).await?;
    }
    pair::add(handle, device, Some(&netns), desired).await?;
    let result = match links::get(handle, device).await {
        Ok(created) => configure_pair(handle, &created, &alias, &netns, desired).await,
        Err(error) => Err(error.into()),
    };
    if result.is_err() {
        // The first error says why; a device left behind shows when it is next observed.
        let _ = detach(handle, device).await;
    }
    result
}

/// The host side of a pair, if it is there.
async fn find_host_side(
    handle: &Handle,
    device: &str,
) -> Result<Option<LinkDevice>, EndpointLinkError> {
    match links::find(handle, device).await? {
        Some(found) if !is_endpoint(&found) => Err(EndpointLinkError::DeviceNameInUse {
            device: device.to_owned(),
            found: found.kind.to_string(),
        }),
        found => Ok(found),
    }
}

/// Makes a pair whose other end stays on the host, down, until a container engine takes it. Wherever that end is, it stays.
async fn create_for_runtime(
    handle: &Handle,
    device: &str,
    alias: &str,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let existing = match find_host_side(handle, device).await? {
        Some(existing) => existing,
        None => {
            pair::add(handle, device, None, desired).await?;
            links::get(handle, device).await?
        }
    };
    configure_host_side(handle, &existing, alias, desired).await?;
    bring_up(handle, &existing).await
}

/// The host side comes up last: the container sends nothing before both are complete.
async fn configure_pair(
    handle: &Handle,
    device: &LinkDevice,
    alias: &str,
    netns: &Netns,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    configure_host_side(handle, device, alias, desired).await?;
    container_side::configure(netns, device, desired).await?;
    bring_up(handle, device).await
}

async fn configure_host_side(
    handle: &Handle,
    device: &LinkDevice,
    alias: &str,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let name = &device.name;
    for (path, value) in host_side_sysctls(name) {
        if sysctl::read(&path)?.is_some() {
            sysctl::write(&path, value)?;
        }
    }
    let message = LinkUnspec::new_with_index(device.index)
        .nocontroller()
        .mtu(desired.mtu)
        .append_extra_attribute(LinkAttribute::IfAlias(alias.to_owned()))
        .build();
    links::change(handle, format!("configure device {name}"), message).await?;
    Ok(())
}

async fn bring_up(handle: &Handle, device: &LinkDevice) -> Result<(), EndpointLinkError> {
    let up = LinkUnspec::new_with_index(device.index).up().build();
    links::change(handle, format!("bring device {} up", device.name), up).await?;
    Ok(())
}

/// Deletes the pair, and with it everything in the container; one that is not there is gone already.
pub async fn detach(handle: &Handle, device: &str) -> Result<(), EndpointLinkError> {
    Ok(links::delete(handle, device).await?)
}
