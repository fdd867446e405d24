//! Finds the connections whose translated source address is wrong after a change of the routes.
//!
//! The firewall drops their packets, and a UDP flow that never pauses would keep its conntrack entry. The
//! kernel deletes a masqueraded entry by itself when the output device changes, so most changes need no
//! search of the conntrack table.

use std::net::IpAddr;

use crate::{
    objects::{
        GatewayTable,
        route_rules::{MarkPurpose, RouteMark, RouteRules},
    },
    routing::routers::select_route,
};

/// The source address that the rules give to a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Translation {
    /// The connection is treated as without routes.
    Ordinary,
    Overlay,
    Fixed(IpAddr),
}

/// Whether [`is_stale`] can hold for a connection that the kernel does not delete by itself.
pub fn needs_search(before: &GatewayTable, now: &GatewayTable) -> bool {
    let is_unmasqueraded = [before, now].into_iter().any(|table| {
        let mut rules = table.cluster_ip_rules.iter();
        rules.any(|it| !it.routed.unmasqueraded.is_empty())
            || table.routes.egress_marks().any(|(_, it)| !it.is_empty())
    });
    let [before, now] = [before, now].map(|table| {
        let mut routes = table.routes.clone();
        for network in &mut routes.networks {
            network.local_endpoints.clear();
            network
                .steered
                .iter_mut()
                .for_each(|it| it.undecided.clear());
        }
        routes
    });
    is_unmasqueraded && before != now
}

/// Whether the two tables give different source addresses to a connection from a network.
pub fn is_stale(before: &GatewayTable, now: &GatewayTable, from: IpAddr, to: IpAddr) -> bool {
    translation(before, from, to) != translation(now, from, to)
}

fn translation(table: &GatewayTable, from: IpAddr, to: IpAddr) -> Translation {
    match mark(table, from, to).and_then(|it| table.routes.marks.get(&it)) {
        Some(MarkPurpose::Egress(addresses)) => {
            let fixed = addresses.iter().find(|it| it.is_ipv4() == to.is_ipv4());
            fixed.map_or(Translation::Ordinary, |it| Translation::Fixed(*it))
        }
        Some(MarkPurpose::Route(..)) => Translation::Overlay,
        Some(MarkPurpose::Replies(_)) | None => Translation::Ordinary,
    }
}

fn mark(table: &GatewayTable, from: IpAddr, to: IpAddr) -> Option<RouteMark> {
    let RouteRules {
        networks,
        reserved,
        host_routes,
        ..
    } = &table.routes;
    if reserved.iter().any(|it| it.contains(&to)) {
        return None;
    }
    let subnet = (table.cluster_subnets.iter()).find(|it| it.contains(&from))?;
    let mut gateways = table.gateways.iter();
    let gateway = gateways.find(|it| it.subnets(&table.cluster_subnets).contains(subnet))?;
    let network = networks.iter().find(|it| it.vni == gateway.vni)?;
    let steered = network
        .steered
        .iter()
        .filter(|it| it.sources.contains(&from));
    let steered = steered.map(|it| (&it.destinations, it.mark));
    let is_local = (network.local_endpoints.iter()).any(|(_, it)| it.contains(&from));
    let served = network.served.iter().filter(|_| !is_local);
    let routes = steered.chain(served.map(|it| (&it.destinations, it.mark)));
    let matches = routes.filter_map(|(it, mark)| Some((mark, it.longest_match(to)?)));
    let (mark, matching) = select_route(matches)?;
    let is_sender = is_local || network.served.is_empty();
    let is_spared =
        matching.prefix_len() == 0 && is_sender && host_routes.iter().any(|it| it.contains(&to));
    (!is_spared).then_some(mark)
}
