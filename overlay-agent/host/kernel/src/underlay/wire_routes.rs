//! Resolves the routes of the packets whose destination on the wire is not a peer's VTEP.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_dataplane::{
    desired::{DataPlane, Peer},
    stand_in::stand_in_vtep,
    underlay::{UnderlayRoute, UnderlayState, WireAddresses},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::address::family::Family;
use rtnetlink::packet_route::rule::RuleAttribute;

use crate::{
    routing::{
        routes::{RouteError, RouteResolver},
        routing_rules,
    },
    rtnl::{Handle, RtnlError},
};

/// Resolves the route of the packets with `mark` to `peer`. Returns `None` if the host lacks the VTEP.
pub(super) async fn peer_route(
    routes: &RouteResolver<'_>,
    desired: &DataPlane,
    has_address: impl Fn(&IpAddr) -> bool,
    peer: &Peer,
    mark: Option<u32>,
) -> Option<Result<UnderlayRoute, RouteError>> {
    let local = desired.node.vtep_for(peer).filter(has_address)?;
    let Some(wire) = desired.wire_addresses(peer) else {
        return Some(routes.resolve(peer.vtep, local, mark).await);
    };
    let mut route = match wire_route(routes, wire).await {
        Ok(route) => route,
        Err(error) => return Some(Err(error)),
    };
    // This node's own stand-in never gets a route of the agent, so it shows the host's choice. A copy
    // that is not needed would only become outdated while the agent is stopped.
    let stand_in = stand_in_vtep(desired.node.index, peer.vtep);
    let unaided = routes.resolve(stand_in, local, mark).await;
    route.needs_own_route = peer.udp.is_some_and(|it| it.relay.is_some())
        || !unaided.is_ok_and(|it| it.next_hops == route.next_hops);
    Some(Ok(route))
}

/// The lookup uses no mark, because control traffic has none.
async fn wire_route(
    routes: &RouteResolver<'_>,
    wire: WireAddresses,
) -> Result<UnderlayRoute, RouteError> {
    let route = routes.resolve(wire.destination, wire.source, None).await?;
    let wire = Some(wire);
    Ok(UnderlayRoute { wire, ..route })
}

/// Resolves the route of the relay link to the node `index`, if there is such a link and a route.
pub(super) async fn link_route(
    routes: &RouteResolver<'_>,
    desired: &DataPlane,
    index: PeerIndex,
) -> Option<UnderlayRoute> {
    let wire = desired.link_addresses(desired.relay_links.get(&index)?)?;
    wire_route(routes, wire).await.ok()
}

/// Updates [`UnderlayState::relay_routes`]. A known route is looked up again only if `refresh` is set.
pub(super) async fn update_link_routes(
    routes: &RouteResolver<'_>,
    desired: &DataPlane,
    underlay: &mut UnderlayState,
    refresh: bool,
) {
    let found = &mut underlay.relay_routes;
    found.retain(|index, _| desired.relay_links.contains_key(index));
    for (&index, link) in &desired.relay_links {
        let wire = desired.link_addresses(link);
        if refresh || found.get(&index).is_none_or(|it| it.wire != wire) {
            found.set(index, link_route(routes, desired, index).await);
        }
    }
}

/// Computes [`UnderlayState::first_rule_priority`].
pub(super) async fn first_rule_priorities(
    handle: &Handle,
    underlay: &UnderlayState,
) -> Result<BTreeMap<Family, u32>, RtnlError> {
    let mut found = BTreeMap::new();
    let routes = underlay.marked_routes.as_ref().unwrap_or(&underlay.routes);
    if !routes.values().any(|it| it.needs_own_route) {
        return Ok(found);
    }
    for family in [Family::V4, Family::V6] {
        let rules = routing_rules::list(handle, family).await?;
        let foreign = rules
            .iter()
            .filter(|it| !crate::routing::route_ownership::is_own_rule(it));
        let priorities = foreign
            .flat_map(|it| &it.attributes)
            .filter_map(|it| match it {
                RuleAttribute::Priority(priority @ 1..) => Some(*priority),
                _ => None,
            });
        found.extend(priorities.min().map(|it| (family, it)));
    }
    Ok(found)
}
