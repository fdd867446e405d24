//! Defines the chains that find a packet's route. The endpoints of a route are in sets, so new and
//! removed endpoints change no rule.

use std::{cmp::Reverse, collections::BTreeSet};

use ipnet::IpNet;
use overlay_dataplane::{
    firewall::rule_drop::RuleDrop,
    objects::route_rules::{MarkPurpose, NetworkRoutes, RouteMark, RouteRules, SteeredRules},
    routing::routers::{Destinations, closed_within},
};
use overlay_nftables::{
    DataType, RuleBuilder,
    Side::{Destination, Source},
    TableContents, Verdict,
};
use overlay_primitives::address::family::Family;

use super::{from, from_other_hosts, set_mark};
use crate::{
    address_sets::address_set,
    conditions::{Conditions as _, DNAT, HOST_ADDRESS_TYPES, rule, with_subnets},
    drops::Drops as _,
    routed_rules::of_family,
};

/// The chain that gives a selected packet its mark.
pub(super) const SELECT: &str = "select_route";
/// The chain that drops a selected packet. It gets the packets that lack the mark of a route.
pub(super) const CHECK_UNMARKED: &str = "check_unmarked";

const SOURCES: &str = "route";
const UNDECIDED: &str = "undecided";

#[derive(Debug, Clone, Copy)]
enum Outcome {
    Unselected,
    Mark(RouteMark),
    Drop(RuleDrop),
}

pub(super) fn add_chains(contents: &mut TableContents, routes: &RouteRules) {
    for network in &routes.networks {
        for route in &network.steered {
            for (kind, addresses) in [(SOURCES, &route.sources), (UNDECIDED, &route.undecided)] {
                for family in [Family::V4, Family::V6] {
                    let name = set_name(kind, family, network, route);
                    contents.add_set(address_set(name, family, addresses));
                }
            }
        }
    }
    let cases = cases(routes);
    let rules = cases
        .iter()
        .cloned()
        .map(|(packets, outcome)| match outcome {
            Outcome::Unselected => packets.verdict(Verdict::Return),
            Outcome::Mark(mark) => set_mark(packets, mark).verdict(Verdict::Return),
            Outcome::Drop(reason) => packets.drop_as(reason),
        });
    contents.add_chain(SELECT, None, rules);
    let rules = cases.into_iter().map(|(packets, outcome)| match outcome {
        Outcome::Unselected => packets.verdict(Verdict::Return),
        Outcome::Mark(_) | Outcome::Drop(_) => packets.drop_as(RuleDrop::RouteDiverted),
    });
    contents.add_chain(CHECK_UNMARKED, None, rules);
}

fn set_name(kind: &str, family: Family, network: &NetworkRoutes, route: &SteeredRules) -> String {
    let version = if family == Family::V4 { 4 } else { 6 };
    format!("{kind}{version}_{}_{}", network.vni, route.name)
}

/// Returns the conditions on a packet from a gateway, each with its outcome. The first match applies.
fn cases(routes: &RouteRules) -> Vec<(RuleBuilder, Outcome)> {
    let unselected = |packets| (packets, Outcome::Unselected);
    let mut cases = vec![unselected(rule().reply())];
    cases.extend((with_subnets(rule(), Destination, &routes.reserved).into_iter()).map(unselected));
    let types = HOST_ADDRESS_TYPES.map(u32::to_ne_bytes);
    let to_host = (rule().address_type(Destination)).one_of(DataType::ADDRESS_TYPE, types);
    cases.push(unselected(to_host));

    let mut steered = Vec::new();
    for network in &routes.networks {
        cases.extend(served_cases(routes, network));
        for route in &network.steered {
            let prefixes = by_length(&route.destinations).into_iter();
            steered.extend(prefixes.map(|it| (network, route, it)));
        }
    }
    // The sort is stable, so the first route wins among equal lengths.
    steered.sort_by_key(|(.., prefixes)| Reverse(prefixes.length));
    let (specific, everything) = steered.split_at(steered.partition_point(|it| it.2.length > 0));
    for (network, route, prefixes) in specific {
        cases.extend(steered_cases(routes, network, route, prefixes));
    }
    let host_routes = with_subnets(rule(), Destination, &routes.host_routes);
    cases.extend(host_routes.into_iter().map(unselected));
    for (network, route, prefixes) in everything {
        cases.extend(steered_cases(routes, network, route, prefixes));
    }
    cases
}

fn served_cases(routes: &RouteRules, network: &NetworkRoutes) -> Vec<(RuleBuilder, Outcome)> {
    let mut served = Vec::new();
    for route in &network.served {
        let prefixes = by_length(&route.destinations).into_iter();
        served.extend(prefixes.map(|it| (route.mark, it)));
    }
    served.sort_by_key(|(_, prefixes)| Reverse(prefixes.length));
    let cases = served.into_iter().map(|(mark, mut prefixes)| {
        prefixes.excluded.extend(prefixes.closed(routes));
        // A connection to one of the router's own published ports uses no route.
        let requests = prefixes.contain(from_other_hosts(network));
        (requests.without_status(DNAT), Outcome::Mark(mark))
    });
    cases.collect()
}

fn steered_cases(
    routes: &RouteRules,
    network: &NetworkRoutes,
    route: &SteeredRules,
    prefixes: &Prefixes,
) -> Vec<(RuleBuilder, Outcome)> {
    let family = prefixes.family;
    let packets = |kind| {
        let source = from(network).address(family, Source);
        prefixes.contain(source.in_set(&set_name(kind, family, network, route)))
    };
    let mut cases = vec![(packets(UNDECIDED), Outcome::Drop(RuleDrop::RouteUndecided))];
    let is_router = matches!(routes.marks.get(&route.mark), Some(MarkPurpose::Egress(_)));
    let closed = prefixes.closed(routes);
    if is_router && !closed.is_empty() {
        let destination = packets(SOURCES).address(family, Destination);
        let refused = destination.in_subnets(&closed);
        cases.push((refused, Outcome::Drop(RuleDrop::RouteNotServed)));
    }
    cases.push((packets(SOURCES), Outcome::Mark(route.mark)));
    cases
}

/// The destinations of a route that have the same IP family and prefix length.
struct Prefixes {
    family: Family,
    length: u8,
    included: Vec<IpNet>,
    excluded: BTreeSet<IpNet>,
}

fn by_length(destinations: &Destinations) -> Vec<Prefixes> {
    let key = |it: &IpNet| (Family::from_address(it.addr()), it.prefix_len());
    let keys = BTreeSet::from_iter(destinations.included.iter().map(key));
    let groups = keys.into_iter().map(|(family, length)| {
        let included = destinations.included.iter().copied();
        Prefixes {
            family,
            length,
            included: included.filter(|it| key(it) == (family, length)).collect(),
            excluded: of_family(&destinations.excluded, family),
        }
    });
    groups.collect()
}

impl Prefixes {
    /// Returns the ranges within the prefixes to which a router does not forward.
    fn closed(&self, routes: &RouteRules) -> Vec<IpNet> {
        closed_within(&self.included, of_family(&routes.ipv6_lans, self.family))
    }

    /// Continues `start` with the condition that the prefixes contain the packet's destination.
    fn contain(&self, start: RuleBuilder) -> RuleBuilder {
        let test = |start: RuleBuilder, subnets: &[IpNet]| {
            start.address(self.family, Destination).in_subnets(subnets)
        };
        let included = match self.length {
            0 => start.family(self.family),
            _ => test(start, &self.included),
        };
        match self.excluded.is_empty() {
            true => included,
            false => test(included, &Vec::from_iter(self.excluded.iter().copied())).negated(),
        }
    }
}
