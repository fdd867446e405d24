//! Keeps path MTU discovery working in a container that has a [`ReplyRoute`].
//!
//! The kernel stores a path MTU in one route, which it looks up without ports
//! (`__ip_rt_update_pmtu`, net/ipv4/route.c). If replies and the container's own connections use
//! different routes between the same addresses, only one of them learns the MTU. The table for
//! replies therefore gets routes that depend on the container's main table.
//!
//! A shared nexthop object would need no task that maintains these routes, but `ip route delete
//! default via …` cannot delete a route that uses one.

use std::collections::BTreeMap;

use ipnet::IpNet;
use overlay_ebpf::packet::ip_protocol::{ICMP, ICMPV6};
use overlay_primitives::address::family::Family;

use super::{
    reply_route::{FALLBACK_PRIORITY, ReplyRoute},
    routing_rule::{MAIN_PRIORITY, RouteHop, RoutingRule, table_of},
};

/// The priority of [`ReplyMtuRouting::rules`].
pub const MTU_UPDATE_PRIORITY: u32 = FALLBACK_PRIORITY - 1;
/// Maximum number of the container's routes that are considered, shortest prefix first. It bounds
/// the work that a container can cause.
const MAX_MAIN_ROUTES: usize = 256;
/// The MTU in bytes that every IPv6 path supports (RFC 8200 section 5), and most IPv4 paths.
const SAFE_MTU: u32 = 1280;

/// A route in a container's main table.
#[derive(Debug, Clone, Copy)]
pub struct MainRoute {
    pub to: IpNet,
    pub metric: u32,
    /// `None` if the route has no next hop or several.
    pub hop: Option<RouteHop>,
}

/// How the table for replies routes a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyPath {
    /// The main table has the same next hop, so replies share its route and its path MTUs.
    MainTable,
    /// Replies have their own route.
    Separate(RouteHop),
    /// Replies have their own route, but the main table receives the path MTUs. The route therefore
    /// has this fixed MTU, and routers may fragment its IPv4 packets.
    LockedMtu(RouteHop, u32),
}

/// The routes and rules that a [`ReplyRoute`] needs in addition to its own.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplyMtuRouting {
    pub routes: BTreeMap<IpNet, ReplyPath>,
    /// The rules that skip the fallback rules, in order. Path MTUs then reach the main table.
    pub rules: Vec<RoutingRule>,
}

impl ReplyMtuRouting {
    /// `reply` belongs to the interface `ifindex`. `main` has the routes of the same IP family.
    pub fn new(reply: &ReplyRoute, ifindex: u32, main: &[MainRoute]) -> Self {
        let own = RouteHop {
            ifindex,
            via: Some(reply.via),
        };
        let hops = preferred_hops(reply, main);
        let is_default = |to: &IpNet| to.prefix_len() == 1;
        // A default route through another interface causes no conflict, because the container's own
        // connections then have another source address.
        let has_other_router = hops.iter().any(|(to, hop)| {
            is_default(to) && hop.is_some_and(|hop| hop.ifindex == ifindex && hop != own)
        });
        let path = |to: &IpNet, hop: Option<RouteHop>| match hop {
            Some(hop) if hop == own => ReplyPath::MainTable,
            _ if is_default(to) && has_other_router => ReplyPath::LockedMtu(own, SAFE_MTU),
            Some(hop) if !is_default(to) && hop.via.is_some() => {
                ReplyPath::LockedMtu(own, SAFE_MTU)
            }
            _ => ReplyPath::Separate(own),
        };
        let routes = BTreeMap::from_iter(hops.iter().map(|(to, hop)| (*to, path(to, *hop))));
        if routes.values().all(|it| *it == ReplyPath::Separate(own)) {
            return Self::default();
        }
        let [icmp, rest] = update_rules(reply, table_of(ifindex));
        let is_table_unused = routes.keys().filter(|to| is_default(to)).count() == 2
            && routes.values().all(|it| *it == ReplyPath::MainTable);
        let rules = if has_other_router {
            vec![icmp, rest]
        } else if is_table_unused {
            // The fallback rules would cost every received packet another route lookup.
            vec![rest]
        } else {
            Vec::new()
        };
        Self { routes, rules }
    }
}

/// Returns the next hop that the main table uses for each prefix outside the overlay. The default
/// route becomes two halves, because the table for replies has its own default route.
fn preferred_hops(reply: &ReplyRoute, main: &[MainRoute]) -> BTreeMap<IpNet, Option<RouteHop>> {
    let is_external = |route: &&MainRoute| match route.to {
        IpNet::V6(to) if to.addr().is_unicast_link_local() => false,
        to => !reply.internal.iter().any(|subnet| subnet.contains(&to)),
    };
    let mut routes = Vec::from_iter(main.iter().filter(is_external));
    routes.sort_by_key(|it| (it.to.prefix_len(), it.to, it.metric));
    routes.dedup_by_key(|it| it.to);
    let mut hops = BTreeMap::new();
    for route in routes.into_iter().take(MAX_MAIN_ROUTES) {
        let parts = route.to.subnets(route.to.prefix_len().max(1));
        hops.extend(parts.into_iter().flatten().map(|to| (to, route.hop)));
    }
    hops
}

/// Returns the rules with which all lookups except those for ICMP skip the fallback rules.
fn update_rules(reply: &ReplyRoute, table: u32) -> [RoutingRule; 2] {
    let family = Family::from_address(reply.source);
    let rest = RoutingRule {
        source: Some(reply.source.into()),
        goto: Some(MAIN_PRIORITY),
        ..RoutingRule::lookup(family, MTU_UPDATE_PRIORITY, table)
    };
    let icmp = RoutingRule {
        ip_protocol: Some(if reply.source.is_ipv4() { ICMP } else { ICMPV6 }),
        goto: Some(FALLBACK_PRIORITY),
        ..rest.clone()
    };
    [icmp, rest]
}

#[cfg(test)]
mod tests {
    use super::{ReplyPath::*, *};

    fn hop(ifindex: u32, router: u8) -> RouteHop {
        let via = Some([10, 0, 9, router].into());
        RouteHop { ifindex, via }
    }

    /// Returns the paths, sorted by prefix, and the number of rules for a container whose main table
    /// has the given route and a default route through the gateway.
    fn routing_with(to: &str, metric: u32, next: RouteHop) -> (Vec<ReplyPath>, usize) {
        let reply = ReplyRoute {
            source: [10, 0, 9, 2].into(),
            via: [10, 0, 9, 1].into(),
            ports: Default::default(),
            internal: ["10.0.9.0/24".parse().unwrap()].into(),
        };
        let main = [(to, metric, next), ("0.0.0.0/0", 2000, hop(7, 1))];
        let main = main.map(|(to, metric, hop)| MainRoute {
            to: to.parse().unwrap(),
            metric,
            hop: Some(hop),
        });
        let routing = ReplyMtuRouting::new(&reply, 7, &main);
        (routing.routes.into_values().collect(), routing.rules.len())
    }

    #[test]
    fn replies_use_the_main_table_only_where_it_leads_to_the_gateway() {
        let (separate, locked) = (Separate(hop(7, 1)), LockedMtu(hop(7, 1), SAFE_MTU));
        for (to, metric, next, paths, rules) in [
            ("0.0.0.0/0", 3000, hop(8, 5), vec![MainTable; 2], 1),
            ("10.0.9.0/25", 0, hop(7, 5), vec![MainTable; 2], 1),
            ("0.0.0.0/0", 0, hop(8, 5), vec![], 0),
            ("0.0.0.0/0", 0, hop(7, 5), vec![locked; 2], 2),
            ("0.0.0.0/1", 3000, hop(8, 5), vec![separate, MainTable], 0),
            (
                "10.5.0.0/16",
                0,
                hop(8, 5),
                vec![MainTable, locked, MainTable],
                0,
            ),
        ] {
            assert_eq!(
                routing_with(to, metric, next),
                (paths, rules),
                "{to} {next:?}"
            );
        }
    }
}
