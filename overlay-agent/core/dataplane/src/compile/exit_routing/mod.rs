//! Compiles the [`ExitRouting`] of a host that has chosen routes, and the next hops in its tables.

mod regions;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::IpNet;
use overlay_primitives::{
    address::{family::Family, scope::is_public},
    diagnostic::ProblemCode,
};

use self::regions::Regions;
use super::{inputs::Inputs, route_rules::reserved_for_all, route_tables::has_gateway_address};
use crate::{
    endpoint_name::gateway_name,
    objects::{
        Objects, REENTRY_DEVICE, TableNextHop, TableRoute,
        exit_routing::{DEFAULT_TABLE, ExitAction, ExitRouting, SPECIFIC_TABLE},
        routing_rule::MAIN_TABLE,
    },
    problem::{Problem, ProblemSubject},
    routing::routers::{NextHop, Routers, SteeredRoute},
};

/// Must run after the endpoints have been compiled. `installed` is the observed state.
pub(super) fn compile(
    inputs: Inputs<'_>,
    installed: Option<&ExitRouting>,
    objects: &mut Objects,
    problems: &mut Vec<Problem>,
) {
    problems.extend(announced_bypass(inputs));
    let mut exit = from_routes(inputs, installed, objects);
    for routes in exit.tables.values_mut() {
        routes.retain(|to, _| to.addr().is_ipv4() || inputs.underlay.features.ipv6);
    }
    exit.tables.retain(|_, routes| !routes.is_empty());
    if exit.tables.is_empty() && exit.fixed_sources.is_empty() {
        return;
    }
    refuse_ipv6_sockets(&exit, objects);
    if inputs.desired.routing.routers.is_node_removed {
        problems.push(Problem::warning(
            ProblemCode::HOST_ROUTE_BLOCKED,
            ProblemSubject::Node,
            "this host rejects its own connections to the destinations of its routes (`--route`), \
             because it is not a member of the cluster",
        ));
    }
    problems.extend(overrides(inputs));
    objects.exit_routing = Some(exit);
}

fn from_routes(
    Inputs { desired, underlay }: Inputs<'_>,
    installed: Option<&ExitRouting>,
    objects: &mut Objects,
) -> ExitRouting {
    let (routing, mut exit) = (&desired.routing, ExitRouting::default());
    let steered = routing.routers.steered.iter();
    let routes = Vec::from_iter(steered.filter(|it| it.includes_host));
    if routes.is_empty() {
        return exit;
    }
    let mut reserved = reserved_for_all(routing);
    // The host has no route to other owned subnets, so their traffic would follow the default route.
    reserved.extend(routing.lan_subnets.keys());
    reserved.insert(IpAddr::from(Ipv4Addr::BROADCAST).into());
    let guests = &underlay.local_links.guest_subnets;
    let regions = Regions::new(&routes, &reserved, &underlay.host_routes, guests);
    let is_remote = |route: &SteeredRoute| route.next_hop != NextHop::Local;
    let specific = regions.table(|region, _| {
        let (route, to) = region.route?;
        (to.prefix_len() > 0 && is_remote(route) && !region.has_guests()).then_some(route)
    });
    let default = regions.table(|region, inherited| match region.route? {
        (route, _) if !is_remote(route) => None,
        (route, to) if to.prefix_len() == 0 => Some(route),
        // The bridge's own route precedes this table, but only while the bridge exists.
        (route, _) if region.has_guests() => Some(route),
        // The other table takes these packets.
        _ => inherited,
    });
    for (table, entries) in [(SPECIFIC_TABLE, specific), (DEFAULT_TABLE, default)] {
        for (to, route) in entries {
            let action = route.map_or(ExitAction::Throw, |_| ExitAction::Reject);
            exit.tables.entry(table).or_default().insert(to, action);
            if let Some(hop) = route.and_then(|it| next_hop(it, to, objects)) {
                objects.table_routes.insert(TableRoute { table, to }, hop);
            }
        }
    }
    exit.fixed_sources = fixed_sources(&regions, &routing.routers);
    exit.agent_port = desired.node.udp_port;
    exit.uplinks.clone_from(&underlay.local_links.uplinks);

    for route in routes {
        let mut endpoints = desired.local_endpoints.iter();
        let own = endpoints.find(|it| it.is_gateway() && it.vni == route.vni);
        let (Some(own), Some(gateway)) = (own, routing.gateway(route.vni)) else {
            // The connections that used the missing gateway must not fall back to the default route.
            if let Some(installed) = installed {
                exit.sources.extend(&installed.sources);
                let bridges = exit.external_bridges.take();
                exit.external_bridges = bridges.or_else(|| installed.external_bridges.clone());
            }
            continue;
        };
        exit.sources.extend(own.addresses.iter().map(|it| it.0));
        if gateway.forwards_bridges() {
            exit.external_bridges = Some(&underlay.uplink_devices() | &underlay.external_bridges);
            // The way back to a reply's source does not lead from a guest to the gateway, because that
            // lookup has no mark. The gateway table makes the strict check before it translates the reply.
            let path = format!("net/ipv4/conf/{}/rp_filter", gateway_name(route.vni));
            objects.sysctls.insert(path, "2".into());
        }
    }
    exit
}

fn next_hop(route: &SteeredRoute, to: IpNet, objects: &Objects) -> Option<TableNextHop> {
    let NextHop::Remote { addresses, .. } = &route.next_hop else {
        return None;
    };
    let family = Family::from_address(to.addr());
    let via = family.first_of(addresses)?;
    has_gateway_address(objects, route.vni, family).then(|| TableNextHop {
        device: gateway_name(route.vni),
        via: Some(via),
    })
}

fn fixed_sources(regions: &Regions<'_>, routers: &Routers) -> BTreeMap<IpNet, Option<IpAddr>> {
    let table = regions.table(|region, _| {
        let (route, to) = region.route?;
        let is_spared = region.has_guests() || to.prefix_len() == 0 && region.is_host_route;
        let applies = route.next_hop == NextHop::Local && !is_spared;
        let mut served = routers.served_in(route.vni);
        let served = served.find(|it| applies && it.name == route.name)?;
        region.family().first_of(&served.addresses)
    });
    table.into_iter().collect()
}

/// Makes the system calls fail for each IPv6 destination without a next hop.
///
/// An `unreachable` route would not do that. After a failed lookup, the kernel selects an uplink's
/// address and repeats the lookup (`ip6_dst_lookup_tail`, net/ipv6/ip6_output.c). It gives up only if
/// the route's device cannot supply an address.
fn refuse_ipv6_sockets(exit: &ExitRouting, objects: &mut Objects) {
    let routes = exit.routes(Family::V6);
    for (route, _) in routes.filter(|(_, action)| *action == ExitAction::Reject) {
        let entry = objects.table_routes.entry(route);
        entry.or_insert_with(|| TableNextHop {
            device: REENTRY_DEVICE.into(),
            via: None,
        });
        for (name, value) in [("disable_ipv6", "0"), ("use_oif_addrs_only", "1")] {
            let path = format!("net/ipv6/conf/{REENTRY_DEVICE}/{name}");
            objects.sysctls.insert(path, value.into());
        }
    }
}

fn overrides(inputs: Inputs<'_>) -> Option<Problem> {
    let (to, found) = inputs.underlay.exit_overrides.first_key_value()?;
    let ip = if to.addr().is_ipv4() { "ip" } else { "ip -6" };
    let (cause, command) = match found.table {
        MAIN_TABLE => ("a route or a routing rule".to_owned(), "route"),
        table => (format!("the routing table {table}"), "rule"),
    };
    let reason = format!(
        "this host's connections to {to} do not use its route (`--route`), because {cause} of other \
         software sends them to {}",
        found.device
    );
    let remedy = format!(
        "find the cause with `{ip} {command}` and change it, or give up the route with `overlay \
         endpoint attach NETWORK --host --route none`"
    );
    let code = ProblemCode::HOST_ROUTE_OVERRIDDEN;
    Some(Problem::warning(code, ProblemSubject::Node, reason).with_remedy(remedy))
}

/// Reports a public subnet that another machine has taken out of a route to all destinations.
fn announced_bypass(Inputs { desired, underlay }: Inputs<'_>) -> Option<Problem> {
    let mut announced = underlay.announced_routes.iter();
    let (route, to, device) = announced.find_map(|(to, device)| {
        let route = [to.network(), to.broadcast()]
            .into_iter()
            .filter(|it| is_public(*it))
            .find_map(|it| route_of_last_resort(&desired.routing.routers, it))?;
        Some((&route.name, to, device))
    })?;
    let reason = format!(
        "connections to {to} bypass the route {route}, because a DHCP server or a router on {device} \
         has announced that public subnet"
    );
    let remedy = format!(
        "if you trust the announcement, add {to} to the route's `--except` list; otherwise \
         configure {device} to ignore announced routes"
    );
    let code = ProblemCode::HOST_ROUTE_OVERRIDDEN;
    Some(Problem::warning(code, ProblemSubject::Node, reason).with_remedy(remedy))
}

/// Returns the route through another host that has `address` only as a part of all destinations.
fn route_of_last_resort(routers: &Routers, address: IpAddr) -> Option<&SteeredRoute> {
    let (route, to) = SteeredRoute::select(&routers.steered, address.into())?;
    (to.prefix_len() == 0 && route.next_hop != NextHop::Local).then_some(route)
}
