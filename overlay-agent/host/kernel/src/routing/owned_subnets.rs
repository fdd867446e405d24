//! Finds the host's routes that rule out egress for an owned subnet, such as the route to its LAN.
//!
//! Egress from an owned subnet is allowed if the host reaches the subnet only through a default
//! route. A `fib` expression with a `suppress_prefixlength` rule could check that for each packet,
//! but the kernel's IPv6 lookup for nftables does not always honour such a rule. The agent
//! therefore compares the subnet with the main routing table.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_dataplane::{
    compile::owned_egress, desired::DataPlane, endpoint_name::is_gateway_name,
    objects::routing_rule::MAIN_TABLE, uplinks::LanRoute,
};
use overlay_primitives::address::family::nets_overlap;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteType};

use super::{
    route_ownership::{PROTOCOL, is_own_route},
    routes,
};
use crate::{
    devices::links::LinkDevice,
    rtnl::{Handle, RtnlError},
};

/// The main table's routes around the owned subnets.
#[derive(Debug, Default)]
pub(crate) struct OwnedRoutes {
    /// Maps each owned subnet that may get egress or a route to the destination of a conflicting route, if
    /// there is one. For the LAN of another host, the routes in the tables of other software count too.
    pub(crate) conflicts: BTreeMap<IpNet, Option<IpNet>>,
    /// The routes for [`Uplinks::lan_routes`](overlay_dataplane::uplinks::Uplinks::lan_routes).
    pub(crate) to_lans: BTreeSet<LanRoute>,
}

/// Reads the routes of each IP family at most once, because a host may have a million routes.
pub(crate) async fn find(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    desired: &DataPlane,
) -> Result<OwnedRoutes, RtnlError> {
    let (lans, remote_lans) = (&desired.routing.lan_subnets, desired.routing.remote_lans());
    let subnets = owned_egress::candidates(desired).map(|it| it.subnet);
    let subnets: Vec<_> = subnets.chain(lans.keys().copied()).collect();
    let gateways = devices.values().filter(|it| is_gateway_name(&it.name));
    let gateways: BTreeSet<_> = gateways.map(|it| it.index).collect();
    let is_gateway =
        |it: &RouteAttribute| matches!(it, RouteAttribute::Oif(index) if gateways.contains(index));
    let families: BTreeMap<_, _> = subnets
        .iter()
        .chain(&remote_lans)
        .map(|it| (it.addr().is_ipv4(), routes::family(it.addr())))
        .collect();
    let (mut overlapping, mut to_lans) = (Vec::new(), BTreeSet::new());
    for family in families.into_values() {
        let select = |route: RouteMessage| {
            to_lans.extend(lan_route(&route, &remote_lans, &gateways));
            // VPN clients replace the default route with two routes of length 1.
            let to = routes::prefix(&route).filter(|to| to.prefix_len() > 1)?;
            if routes::table(&route) != MAIN_TABLE {
                let is_conflict = route.header.kind == RouteType::Unicast
                    && !is_own_route(&route)
                    && lans.keys().any(|lan| nets_overlap(lan, &to));
                return is_conflict.then_some((to, false));
            }
            // An `unreachable` route is the fallback for a route through a gateway.
            // The agent's own route to a LAN must not hide a covering route that is added later.
            (route.header.kind != RouteType::Unreachable
                && route.header.protocol != PROTOCOL
                && subnets.iter().any(|subnet| nets_overlap(subnet, &to)))
            .then(|| (to, route.attributes.iter().any(is_gateway)))
        };
        overlapping.extend(handle.dump_routes(family, select).await?);
    }
    let conflicts = subnets.into_iter();
    Ok(OwnedRoutes {
        conflicts: conflicts
            .map(|it| (it, conflict(it, &overlapping)))
            .collect(),
        to_lans,
    })
}

/// Returns the route if other software has added it to the main table, and it overlaps one of `lans`.
/// `gateways` are ifindexes.
fn lan_route(
    route: &RouteMessage,
    lans: &BTreeSet<IpNet>,
    gateways: &BTreeSet<u32>,
) -> Option<LanRoute> {
    let to =
        routes::prefix_or_default(route).filter(|to| lans.iter().any(|it| nets_overlap(it, to)))?;
    let header = &route.header;
    if routes::table(route) != MAIN_TABLE || header.protocol == PROTOCOL || is_own_route(route) {
        return None;
    }
    let mut hops = routes::hops(route);
    hops.retain(|hop| header.kind == RouteType::Unicast && !gateways.contains(&hop.ifindex));
    let metric = routes::metric(route);
    Some(LanRoute { to, metric, hops })
}

/// Returns a route that leads a part of `subnet` elsewhere than to a gateway. Each of `routes` is a
/// destination and whether the route uses a gateway.
fn conflict(subnet: IpNet, routes: &[(IpNet, bool)]) -> Option<IpNet> {
    let covering = routes.iter().filter(|(to, _)| to.contains(&subnet));
    let best = covering.max_by_key(|(to, via_gateway)| (to.prefix_len(), !via_gateway));
    let inside = routes.iter().filter(|(to, _)| subnet.contains(to));
    let mut effective = best.into_iter().chain(inside);
    effective.find_map(|(to, via_gateway)| (!via_gateway).then_some(*to))
}
