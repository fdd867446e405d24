//! Inspects and repairs the interface of a gateway. It is in the host's own namespace, so unlike a
//! container's interface, it keeps belonging to the agent.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_dataplane::{desired::Route, objects::EndpointLink};
use overlay_ebpf::abi::MacAddr;
use rtnetlink::packet_route::address::AddressScope;

use super::{EndpointLinkError, offloads, peer::HostSide, routes, sysctls};
use crate::{
    devices::{
        addresses,
        links::{self, Configurable, LinkClaim, LinkDevice},
    },
    rtnl::Handle,
};

/// The name of the gateway's namespace in errors.
const NETNS: &str = "the host";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GatewaySide {
    pub(super) interface: String,
    pub(super) mac: MacAddr,
    pub(super) mtu: u32,
    /// The addresses that the agent added.
    pub(super) addresses: BTreeSet<(IpAddr, u8)>,
    /// The routes that the agent added.
    pub(super) routes: BTreeSet<Route>,
    pub(super) altered: Option<String>,
}

/// Inspects the peer of `host_side`. Returns `None` if the peer has left the host's namespace.
pub(super) async fn inspect(
    host_side: &LinkDevice,
) -> Result<Option<GatewaySide>, EndpointLinkError> {
    let handle = Handle::open()?;
    let Some(device) = HostSide::new(host_side)?.find_peer(&handle).await? else {
        return Ok(None);
    };
    let found = routes::list(&handle, device.index).await?;
    let addresses = addresses::list_owned(&handle, device.index).await?;
    let name = &device.name;
    let altered = if !device.up {
        Some(format!("{name} is down"))
    } else if !offloads::are_set(&device) {
        Some(format!("the GRO or GSO settings of {name} were changed"))
    } else if addresses.iter().any(|it| lacks_route(it, &found.connected)) {
        Some(format!("the route to a subnet of {name} was deleted"))
    } else {
        None
    };
    Ok(Some(GatewaySide {
        mac: device.mac.unwrap_or(MacAddr([0; 6])),
        mtu: device.mtu,
        addresses,
        routes: found.own.iter().map(|it| it.route).collect(),
        interface: device.name,
        altered,
    }))
}

/// Configures the peer of `host_side` to match `desired`, and brings it and the loopback device up.
pub(super) async fn configure(
    handle: &Handle,
    host_side: &LinkDevice,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let interface = &desired.interface;
    let peer = HostSide::new(host_side)?.find_peer(handle).await?;
    let device = peer.ok_or_else(|| links::LinkError::Missing(interface.clone()))?;
    let device = Configurable::check(&device, LinkClaim::PeerOf(host_side))?;
    let index = device.index;
    if device.mac != Some(desired.mac) || device.mtu != desired.mtu {
        let action = format!("set the MAC address and MTU of {}", device.name);
        links::change(handle, &device, action, |it| {
            it.address(desired.mac.0.to_vec()).mtu(desired.mtu)
        })
        .await?;
    }
    sysctls::apply(sysctls::GATEWAY, interface)?;
    offloads::set(handle, &device, NETNS).await?;
    super::bring_up_with_loopback(handle, &device, NETNS).await?;
    remove_unrouted_addresses(handle, index, interface).await?;
    set_addresses(handle, index, desired).await?;
    let is_subnet_route = |it: &Route| it.via.is_none() && it.to.0.is_ipv4() && it.to.1 < 32;
    if desired.routes.iter().any(is_subnet_route) {
        move_shared_addresses_last(handle, index, interface).await?;
    }
    let found = routes::list(handle, index).await?;
    for route in (found.own.iter()).filter(|it| !desired.routes.contains(&it.route)) {
        routes::remove(handle, interface, route).await?;
    }
    let implied = false;
    let target = routes::RouteTarget { index, implied };
    let mut missing =
        Vec::from_iter((desired.routes.iter()).filter(|it| !found.contains(target, it)));
    // A next hop can need an on-link route.
    missing.sort_by_key(|it| it.via.is_some());
    for route in missing {
        routes::add(handle, target, interface, NETNS, route).await?;
    }
    Ok(())
}

/// Makes the gateway's own IPv4 address the first of its interface.
///
/// For a destination outside the subnets of an interface, routing and masquerading both use the first
/// address as the source (`inet_select_addr`, net/ipv4/devinet.c). A reply to an address that all
/// gateways share would stay on the other host.
async fn move_shared_addresses_last(
    handle: &Handle,
    index: u32,
    interface: &str,
) -> Result<(), EndpointLinkError> {
    for address in addresses::leading_host_addresses(handle, index).await? {
        addresses::remove_by_index(handle, index, interface, address).await?;
        addresses::add_by_index(handle, index, interface, address, AddressScope::Universe).await?;
    }
    Ok(())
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
    sysctls::enable_ipv6(interface, &desired.addresses)?;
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
    for &address in &missing {
        if !found.contains(address) {
            addresses::remove_if_own(handle, index, interface, *address, &desired.addresses)
                .await?;
            addresses::add_by_index(handle, index, interface, *address, AddressScope::Universe)
                .await?;
        }
    }
    crate::routing::routes::wait_until_local(handle, missing.into_iter().map(|it| it.0)).await;
    Ok(())
}
