//! Inspects and configures the container side of an endpoint from inside its network namespace.
//!
//! A container may raise `gso_max_size` or `gso_ipv4_max_size` on its interface (BIG TCP). No
//! device type allows the agent to lower the maximum for these settings. Instead, the next check
//! resets them and reports why. A connection that was opened in the meantime keeps the larger size.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_dataplane::{
    chained::ChainedPlugins,
    desired::{NetnsRef, Route},
    endpoint_name::GATEWAY_PREFIX,
    objects::{EndpointLink, reply_route::ReplyRoute},
};
use overlay_ebpf::{abi::MacAddr, packet::mtu::MIN_INNER_MTU_IPV6};
use rtnetlink::{
    LinkUnspec,
    packet_route::{address::AddressScope, link::LinkAttribute},
};

use super::{EndpointLinkError, leak_guard, replies, reply_mtu, routes, sysctls};
use crate::{
    addresses, ethtool,
    links::{self, LinkDevice},
    netns::Netns,
    rtnl::{self, Handle},
    sysctl,
};

/// Maximum GSO packet size in bytes. The outer header's length field cannot describe a larger
/// packet, so it would be segmented before ESP, which reduces TCP throughput by a third.
const GSO_LIMIT: u32 = 65_536;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ContainerSide {
    pub(super) interface: String,
    pub(super) mac: MacAddr,
    pub(super) mtu: u32,
    /// The addresses that the agent added.
    pub(super) addresses: BTreeSet<(IpAddr, u8)>,
    /// The explicitly requested routes that the agent added.
    pub(super) routes: BTreeSet<Route>,
    pub(super) implied_routes: BTreeSet<Route>,
    pub(super) reply_routes: BTreeSet<ReplyRoute>,
    pub(super) altered: Option<String>,
}

/// Inspects the peer of `host_side`. Returns `None` if the peer is not in `netns`.
pub(super) async fn inspect(
    netns: &Netns,
    host_side: &LinkDevice,
) -> Result<Option<ContainerSide>, EndpointLinkError> {
    let host_side = HostSide::new(host_side)?;
    netns
        .run(move || async move {
            let handle = Handle::open()?;
            let Some(device) = find_peer(&handle, &host_side).await? else {
                return Ok(None);
            };
            let found = routes::list(&handle, device.index).await?;
            let reply_routes = replies::observe(&handle, device.index, &found.tables).await?;
            let addresses = addresses::list_owned(&handle, device.index).await?;
            let altered = if !device.up {
                Some(format!("{} is down in its namespace", device.name))
            } else if !matches!(ethtool::is_gro_enabled(&device.name), Ok(true)) {
                Some(format!(
                    "GRO is disabled on {} in its namespace",
                    device.name
                ))
            } else if exceeds_gso_limit(&device) {
                Some(format!(
                    "{} allows GSO packets larger than 64 KiB, which are slower on an overlay \
                     network",
                    device.name
                ))
            } else if reply_routes.is_none() {
                Some(format!(
                    "the routing rules for the published ports of {} were changed",
                    device.name
                ))
            } else if device.name.starts_with(GATEWAY_PREFIX)
                && addresses.iter().any(|it| lacks_route(it, &found.connected))
            {
                Some(format!(
                    "the route to a subnet of {} was deleted",
                    device.name
                ))
            } else {
                None
            };
            Ok(Some(ContainerSide {
                mac: device.mac.unwrap_or(MacAddr([0; 6])),
                mtu: device.mtu,
                addresses,
                routes: found.explicit,
                implied_routes: found.implied,
                reply_routes: reply_routes.unwrap_or_default(),
                interface: device.name,
                altered,
            }))
        })
        .await?
}

/// Removes the rejecting routes of the interfaces that no longer exist. Such a route has no device,
/// so the kernel keeps it.
pub(super) async fn remove_orphaned_routes(handle: &Handle) -> Result<(), EndpointLinkError> {
    for (index, route) in routes::list_rejecting(handle).await? {
        if links::name_by_index(handle, index).await?.is_none() {
            let implied = false;
            let target = routes::RouteTarget { index, implied };
            routes::remove(handle, target, "the container", &route).await?;
        }
    }
    Ok(())
}

/// Adds routing rules that keep traffic for `subnets` off the container's default route, even if
/// the interface is removed. Returns the name of the peer of `host_side`, or `None` without adding
/// rules if the container runtime has not yet set the peer up in `netns`.
pub(super) async fn secure_moved_interface(
    netns: &Netns,
    host_side: &LinkDevice,
    subnets: Vec<IpNet>,
) -> Result<Option<String>, EndpointLinkError> {
    let host_side = HostSide::new(host_side)?;
    netns
        .run(move || async move {
            let handle = Handle::open()?;
            let device = find_peer(&handle, &host_side).await?;
            // The container runtime brings the interface up after it has set the name and
            // addresses.
            let Some(device) = device.filter(|device| device.up) else {
                return Ok(None);
            };
            for subnet in &subnets {
                leak_guard::add_rules(&handle, subnet).await?;
            }
            Ok(Some(device.name))
        })
        .await?
}

/// The host-side device and its namespace, which together identify the container-side peer.
struct HostSide {
    device: LinkDevice,
    netns: Netns,
}

impl HostSide {
    /// The device must be in the calling thread's namespace.
    fn new(device: &LinkDevice) -> Result<Self, EndpointLinkError> {
        Ok(Self {
            device: device.clone(),
            netns: Netns::current()?,
        })
    }
}

async fn find_peer(
    handle: &Handle,
    host_side: &HostSide,
) -> Result<Option<LinkDevice>, EndpointLinkError> {
    let HostSide { device, netns } = host_side;
    let Some(index) = device.kind.peer_index() else {
        return Ok(None);
    };
    let Some(name) = links::name_by_index(handle, index).await? else {
        return Ok(None);
    };
    let found = links::find(handle, &name)
        .await?
        .filter(|found| found.index == index && found.kind.peer_index() == Some(device.index));
    // An ifindex is unique only within one namespace. With nested hosts, an unrelated pair may have
    // the same two ifindexes, so also compare the peer's namespace.
    match &found {
        // Both ends of a gateway are on the host.
        Some(other) if other.peer_netns_id.is_none() && Netns::current()?.id() == netns.id() => {
            Ok(found)
        }
        Some(other) if other.peer_netns_id != rtnl::netns_id(handle, netns).await? => Ok(None),
        _ => Ok(found),
    }
}

/// Configures the container side to match `desired`, and brings it and the loopback device up.
/// The addresses and routes are left alone if a sandbox runtime has taken over the interface.
pub(super) async fn configure(
    netns: &Netns,
    host_side: &LinkDevice,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let (host_side, desired, name) = (
        HostSide::new(host_side)?,
        desired.clone(),
        netns.to_string(),
    );
    netns
        .run(move || async move {
            let handle = Handle::open()?;
            let interface = &desired.interface;
            let device = links::get(&handle, interface).await?;
            if find_peer(&handle, &host_side).await?.as_ref() != Some(&device) {
                return Err(EndpointLinkError::InterfaceExists {
                    interface: interface.clone(),
                    netns: name,
                });
            }
            let index = device.index;
            let mtu = container_mtu(&device, &host_side.device, &desired);
            let is_taken_over = is_taken_over(&handle, &device, &host_side, &desired).await?;
            let mac = device.mac.filter(|_| is_taken_over).unwrap_or(desired.mac);
            if device.mac != Some(mac) || device.mtu != mtu {
                let message = LinkUnspec::new_with_index(index)
                    .address(mac.0.to_vec())
                    .mtu(mtu)
                    .build();
                let action = format!("set the MAC address and MTU of {interface} in {name}");
                links::change(&handle, action, message).await?;
            }
            if exceeds_gso_limit(&device) {
                limit_gso(&handle, &device).await?;
            }
            if desired.netns == NetnsRef::Host {
                sysctls::apply(sysctls::GATEWAY, interface)?;
            }
            // The kernel cannot segment a tunnelled GSO packet once it is inside a second tunnel.
            let offloads = ethtool::set_gro(interface, true)
                .and_then(|()| ethtool::set_tunnel_offloads(interface, false));
            offloads.map_err(|error| EndpointLinkError::Offloads {
                interface: interface.clone(),
                netns: name.clone(),
                error,
            })?;
            for device in ["lo", interface] {
                let index = links::index(&handle, device).await?;
                let up = LinkUnspec::new_with_index(index).up().build();
                links::change(&handle, format!("bring {device} up in {name}"), up).await?;
            }
            if is_taken_over {
                return Ok(());
            }
            if interface.starts_with(GATEWAY_PREFIX) {
                remove_unrouted_addresses(&handle, index, interface).await?;
            }
            set_addresses(&handle, index, &desired).await?;
            set_routes(&handle, index, &name, &desired).await
        })
        .await?
}

/// Applies [`EndpointLink::is_taken_over`] to the current addresses, because the takeover may be
/// newer than the reconciler's last observation.
async fn is_taken_over(
    handle: &Handle,
    device: &LinkDevice,
    host_side: &HostSide,
    desired: &EndpointLink,
) -> Result<bool, EndpointLinkError> {
    // The flag is set only after the addresses have been added for the first time.
    let was_configured = ChainedPlugins::from_device_group(host_side.device.group).sandbox;
    let keeps_addresses = device.up || desired.addresses.iter().any(|(it, _)| it.is_ipv4());
    Ok(was_configured
        && keeps_addresses
        && desired.is_taken_over(&addresses::list_owned(handle, device.index).await?))
}

/// Returns the MTU for the container side `device`. A lower MTU that the `tuning` plugin has set is
/// kept, unless it disables IPv6 on an interface that needs it.
fn container_mtu(device: &LinkDevice, host_side: &LinkDevice, desired: &EndpointLink) -> u32 {
    let is_lowered = desired.chained.tuning && device.mtu < host_side.mtu.min(desired.mtu);
    let has_ipv6 = desired.addresses.iter().any(|(it, _)| it.is_ipv6());
    match is_lowered && (!has_ipv6 || device.mtu >= MIN_INNER_MTU_IPV6) {
        true => device.mtu,
        false => desired.mtu,
    }
}

fn exceeds_gso_limit(device: &LinkDevice) -> bool {
    device.gso_max_size.max(device.gso_ipv4_max_size) > Some(GSO_LIMIT)
}

async fn limit_gso(handle: &Handle, device: &LinkDevice) -> Result<(), EndpointLinkError> {
    let limited = |size: Option<u32>| size.map_or(GSO_LIMIT, |size| size.min(GSO_LIMIT));
    let message = LinkUnspec::new_with_index(device.index)
        .append_extra_attribute(LinkAttribute::GsoMaxSize(limited(device.gso_max_size)))
        .append_extra_attribute(LinkAttribute::GsoIpv4MaxSize(limited(
            device.gso_ipv4_max_size,
        )))
        .build();
    let action = format!("limit the GSO size of {}", device.name);
    Ok(links::change(handle, action, message).await?)
}

/// Whether `connected` lacks the route that the kernel adds for the subnet of an address.
fn lacks_route(&(address, length): &(IpAddr, u8), connected: &BTreeSet<(IpAddr, u8)>) -> bool {
    IpNet::new(address, length).is_ok_and(|it| {
        length < it.max_prefix_len() && !connected.contains(&(it.network(), length))
    })
}

/// Removes a gateway's addresses whose routes other software has deleted. The kernel restores those
/// routes when [`set_addresses`] adds the addresses again.
async fn remove_unrouted_addresses(
    handle: &Handle,
    index: u32,
    interface: &str,
) -> Result<(), EndpointLinkError> {
    let connected = routes::list(handle, index).await?.connected;
    for address in addresses::list_owned(handle, index).await? {
        if lacks_route(&address, &connected) {
            addresses::remove_by_index(handle, index, interface, address).await?;
        }
    }
    Ok(())
}

/// Updates the interface's addresses to match `desired`. Call this after the interface is up,
/// because an interface loses its IPv6 addresses when it goes down.
async fn set_addresses(
    handle: &Handle,
    index: u32,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let interface = &desired.interface;
    if desired
        .addresses
        .iter()
        .any(|(address, _)| address.is_ipv6())
    {
        // Container runtimes disable IPv6 in containers to which they assigned no IPv6 address.
        let path = format!("net/ipv6/conf/{interface}/disable_ipv6");
        if sysctl::read(&path)?.is_some() {
            sysctl::write(&path, "0")?;
        }
    }
    let found = addresses::list_owned(handle, index).await?;
    for address in found.difference(&desired.addresses) {
        addresses::remove_by_index(handle, index, interface, *address).await?;
    }
    let missing: Vec<_> = desired.addresses.difference(&found).collect();
    for address in &missing {
        addresses::add_by_index(handle, index, interface, **address, AddressScope::Universe)
            .await?;
    }
    if missing.is_empty() {
        return Ok(());
    }
    // On older kernels, replacing an address that other software added keeps its old `IFA_PROTO`
    // value. Remove and re-add such an address to mark it as the agent's.
    let found = addresses::list_owned(handle, index).await?;
    for address in missing {
        if !found.contains(address) {
            addresses::remove_by_index(handle, index, interface, *address).await?;
            addresses::add_by_index(handle, index, interface, *address, AddressScope::Universe)
                .await?;
        }
    }
    Ok(())
}

/// Updates the interface's routes to match `desired`. Call this after [`set_addresses`], because a
/// next hop must be in one of the interface's subnets.
async fn set_routes(
    handle: &Handle,
    index: u32,
    netns: &str,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let interface = &desired.interface;
    let routes::FoundRoutes {
        explicit,
        implied,
        tables,
        has_foreign_default,
        ..
    } = routes::list(handle, index).await?;
    // The route to a subnet behind another endpoint is removed together with that endpoint. Unless
    // the overlay has the only default route, the subnet's traffic would then leave through
    // another interface. Add routing rules that prevent this.
    let has_own_default = desired.implied_routes.iter().any(|route| route.to.1 == 0);
    let destinations = desired.implied_routes.union(&implied).map(|route| route.to);
    let subnets = Vec::from_iter(destinations.filter(|(_, length)| *length > 0));
    if !subnets.is_empty() && (!has_own_default || has_foreign_default) {
        for (address, length) in subnets {
            leak_guard::add_rules(handle, &IpNet::new_assert(address, length)).await?;
        }
    }
    replies::set(handle, index, &tables, &desired.reply_routes).await?;
    for (implied, found, desired) in [
        (false, explicit, &desired.routes),
        (true, implied, &desired.implied_routes),
    ] {
        let target = routes::RouteTarget { index, implied };
        for route in found.difference(desired) {
            routes::remove(handle, target, interface, route).await?;
        }
        for &route in desired.difference(&found) {
            if !routes::add(handle, target, interface, &route).await? {
                return Err(EndpointLinkError::RouteExists {
                    route,
                    netns: netns.to_owned(),
                });
            }
        }
    }
    if desired.routes.iter().any(|it| !it.kind.is_unicast()) {
        remove_orphaned_routes(handle).await?;
    }
    if !tables.is_empty() || !desired.reply_routes.is_empty() {
        reply_mtu::update(handle, &desired.netns).await?;
    }
    Ok(())
}
