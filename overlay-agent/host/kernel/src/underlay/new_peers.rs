//! Adds the routes to new peers to an [`UnderlayState`], without gathering the rest again.

use std::collections::{BTreeMap, BTreeSet};

use overlay_dataplane::{
    desired::DataPlane,
    underlay::{UnderlayRoute, UnderlayState},
};
use overlay_ebpf::abi::PeerIndex;

use super::wire_routes;
use crate::{
    devices::links,
    host::{Host, HostError},
    routing::routes::RouteResolver,
};

/// Resolves the routes to `peers` and of their relay links. Returns `false` if a route uses a device that `underlay` does not
/// describe, or if another program's XFRM policy starts to matter, in which case the caller must gather the whole state.
pub async fn add_routes(
    host: &Host,
    desired: &DataPlane,
    peers: &BTreeSet<PeerIndex>,
    underlay: &mut UnderlayState,
) -> Result<bool, HostError> {
    if peers.is_empty() {
        return Ok(true);
    }
    if super::has_new_xfrm_conflict(underlay, desired) {
        return Ok(false);
    }
    // Most routes use the device of a local VTEP. Listing all devices is slow on a host with many
    // containers.
    let (mut devices, mut has_all_devices) = (BTreeMap::new(), false);
    for vtep in underlay.vteps.values() {
        let device = links::find(&host.rtnl, &vtep.device).await?;
        devices.extend(device.map(|it| (it.name.clone(), it)));
    }
    let marked = (underlay.marked_routes.is_some()).then_some(Some(desired.settings.mark.value));
    for &index in peers {
        let routes = RouteResolver::new(&host.rtnl, &devices);
        let route = wire_routes::link_route(&routes, desired, index).await;
        if route.is_none() && desired.relay_links.contains_key(&index) {
            return Ok(false);
        }
        underlay.relay_routes.set(index, route);
    }
    for peer in peers.iter().filter_map(|index| desired.peers.get(index)) {
        for mark in [None].into_iter().chain(marked) {
            let has_address = |it: &_| underlay.vteps.contains_key(it);
            let routes = RouteResolver::new(&host.rtnl, &devices);
            let mut route =
                wire_routes::peer_route(&routes, desired, has_address, peer, mark).await;
            if matches!(route, Some(Err(_))) && !has_all_devices {
                (devices, has_all_devices) = (links::list(&host.rtnl).await?, true);
                let routes = RouteResolver::new(&host.rtnl, &devices);
                route = wire_routes::peer_route(&routes, desired, has_address, peer, mark).await;
            }
            let Some(route) = route else {
                continue;
            };
            if let Err(error) = &route {
                tracing::debug!(peer = %peer.name, %error, "no underlay route to the peer");
            }
            let is_described = |route: &UnderlayRoute| {
                route.devices().all(|it| underlay.devices.contains(it))
                    && !(route.needs_own_route && underlay.first_rule_priority.is_empty())
            };
            if !route.iter().all(is_described) {
                return Ok(false);
            }
            let routes = match &mut underlay.marked_routes {
                Some(routes) if mark.is_some() => routes,
                _ => &mut underlay.routes,
            };
            routes.set(peer.vtep, route.ok());
        }
    }
    Ok(true)
}
