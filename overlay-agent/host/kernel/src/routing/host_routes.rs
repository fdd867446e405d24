//! Finds the host's own routes, which a route to all destinations leaves alone.
//!
//! The firewall needs these destinations as addresses. After a route lookup, it could not distinguish
//! the host's LAN from a default route through the same device.

use std::collections::BTreeMap;

use ipnet::IpNet;
use overlay_dataplane::{
    routing::{Routing, routers::MIN_SPECIFIC_LENGTH},
    underlay::UnderlayState,
};
use rtnetlink::packet_route::route::{RouteMessage, RouteProtocol};

use super::routes;
use crate::{
    devices::{addresses::AddressList, links::LinkDevice},
    host::HostError,
    rtnl::Handle,
};

/// Maximum number of destinations. The traffic for any further destination goes to the router.
pub(super) const MAX_DESTINATIONS: usize = 1024;

/// Sets [`UnderlayState::host_routes`] and [`UnderlayState::announced_routes`].
pub(crate) async fn gather(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    assigned: &AddressList,
    routing: &Routing,
    underlay: &mut UnderlayState,
) -> Result<(), HostError> {
    if !routing.routers.steers_everything() {
        return Ok(());
    }
    let is_specific = |to: &IpNet| to.prefix_len() >= MIN_SPECIFIC_LENGTH;
    let select = |to, device: &str, route: &RouteMessage| {
        (to, is_announced(to, route).then(|| device.to_owned()))
    };
    let found = routes::map_main_table(handle, devices, is_specific, select).await?;
    let merged = IpNet::aggregate(&found.iter().map(|(to, _)| *to).collect());
    underlay.host_routes = merged.into_iter().take(MAX_DESTINATIONS).collect();
    let announced = found.into_iter().filter_map(|(to, it)| Some((to, it?)));
    // Clouds and home routers announce the prefix that contains the host's address.
    let announced = announced.filter(|(to, _)| !assigned.has_address_in(*to));
    underlay.announced_routes = announced.take(MAX_DESTINATIONS).collect();
    Ok(())
}

fn is_announced(to: IpNet, route: &RouteMessage) -> bool {
    // DHCP clients add a route to each name server and each time server.
    to.prefix_len() < to.max_prefix_len()
        && matches!(
            route.header.protocol,
            RouteProtocol::Dhcp | RouteProtocol::Ra
        )
        && routes::hops(route).iter().any(|hop| hop.via.is_some())
}
