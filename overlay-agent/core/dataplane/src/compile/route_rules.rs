//! Compiles the [`RouteRules`], and gives each route its packet mark.
//!
//! The firewall and the routing tables change in separate steps. A mark therefore keeps its purpose,
//! and gets a new purpose only after its table has been removed.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::diagnostic::ProblemCode;

use super::plan::Plan;
use crate::{
    objects::{
        Objects,
        route_rules::{
            MarkPurpose, NetworkRoutes, RouteMark, RouteRules, ServedRules, SteeredRules,
        },
    },
    problem::{Problem, ProblemSubject},
    routing::{
        Gateway, Routing,
        routers::{LINK_SCOPED, NextHop, Routers, ServedRoute, SteeredRoute},
    },
};

pub(super) fn compile(
    plan: &Plan<'_>,
    observed: &Objects,
    problems: &mut Vec<Problem>,
) -> RouteRules {
    let routing = &plan.desired.routing;
    let gateways = routing.gateways.iter();
    let gateways = Vec::from_iter(gateways.filter(|it| routing.has_routes(it)));
    if gateways.is_empty() {
        return RouteRules::default();
    }
    let purposes = (gateways.iter()).flat_map(|it| purposes(&routing.routers, it.vni));
    let mut rules = RouteRules {
        marks: assign_marks(plan, observed, purposes.collect(), problems),
        networks: Vec::new(),
        reserved: reserved(routing),
        host_routes: plan.underlay.host_routes.clone(),
        ipv6_lans: plan.underlay.local_links.ipv6_lans.clone(),
    };
    for gateway in gateways {
        rules.networks.push(network(plan, &rules, gateway));
    }
    problems.extend(missing_addresses(plan));
    rules
}

/// Returns the destinations to which no container's route applies, except for the host's own addresses.
fn reserved(routing: &Routing) -> BTreeSet<IpNet> {
    let mut subnets = reserved_for_all(routing);
    subnets.extend(routing.owned.iter().map(|it| it.subnet));
    subnets.extend(routing.gateways.iter().flat_map(|it| &it.granted));
    subnets
}

/// Returns the destinations to which neither a container's nor the host's routes apply.
pub fn reserved_for_all(routing: &Routing) -> BTreeSet<IpNet> {
    let mut subnets = &routing.cluster_subnets | &routing.gateway_subnets;
    subnets.extend(LINK_SCOPED);
    subnets.extend(routing.gateways.iter().flat_map(|it| &it.lans.own));
    if let Some(orchestrated) = &routing.orchestrated {
        let rules = &orchestrated.cluster_ip_rules;
        subnets.extend(rules.service_subnets.iter().chain(&rules.former_subnets));
    }
    subnets
}

/// Returns the purposes for which a network needs marks, the most important first.
fn purposes(routers: &Routers, vni: Vni) -> Vec<MarkPurpose> {
    let steered = Vec::from_iter(routers.steered_in(vni));
    let replies = (!steered.is_empty()).then_some(MarkPurpose::Replies(vni));
    let served = routers.served_in(vni).map(egress);
    let used = (steered.into_iter()).filter_map(|route| purpose(routers, route));
    replies.into_iter().chain(served).chain(used).collect()
}

fn egress(route: &ServedRoute) -> MarkPurpose {
    MarkPurpose::Egress(route.addresses.clone())
}

fn purpose(routers: &Routers, route: &SteeredRoute) -> Option<MarkPurpose> {
    if route.next_hop == NextHop::Local {
        let mut served = routers.served_in(route.vni);
        return served.find(|it| it.name == route.name).map(egress);
    }
    (!route.sources.is_empty()).then(|| MarkPurpose::Route(route.vni, route.name.clone()))
}

fn assign_marks(
    plan: &Plan<'_>,
    observed: &Objects,
    purposes: Vec<MarkPurpose>,
    problems: &mut Vec<Problem>,
) -> BTreeMap<RouteMark, MarkPurpose> {
    let installed = observed.gateway_table.as_ref();
    let installed = (installed.map(|it| it.routes.marks.clone())).unwrap_or_default();
    let mut marks = installed.clone();
    marks.retain(|_, it| purposes.contains(it));
    let tables = BTreeSet::from_iter(observed.table_routes.keys().map(|it| it.table));
    let mut free = RouteMark::assignable().filter(|it| {
        !installed.contains_key(it)
            && !tables.contains(&it.table())
            && !plan.desired.settings.mark.is_ours(it.value())
    });
    for purpose in purposes {
        if marks.values().any(|it| *it == purpose) {
            continue;
        }
        let Some(mark) = free.next() else {
            let limit = RouteMark::assignable().count();
            let reason = format!(
                "this host drops the traffic of some routes, because it has only {limit} packet marks \
                 for the routes in use and the fixed egress addresses"
            );
            problems.push(Problem::warning(
                ProblemCode::ROUTE_LIMIT,
                ProblemSubject::Node,
                reason,
            ));
            break;
        };
        marks.insert(mark, purpose);
    }
    marks
}

fn network(plan: &Plan<'_>, rules: &RouteRules, gateway: &Gateway) -> NetworkRoutes {
    let (routers, vni) = (&plan.desired.routing.routers, gateway.vni);
    let mark = |purpose: Option<MarkPurpose>| {
        (purpose.and_then(|it| rules.mark_for(&it))).unwrap_or(RouteMark::CLOSED)
    };
    let steered = routers.steered_in(vni).map(|route| SteeredRules {
        name: route.name.clone(),
        destinations: route.destinations.clone(),
        sources: route.sources.clone(),
        undecided: route.undecided.clone(),
        mark: mark(purpose(routers, route)),
    });
    let served = Vec::from_iter(routers.served_in(vni).map(|route| ServedRules {
        destinations: route.destinations.clone(),
        mark: mark(Some(egress(route))),
    }));
    let local = plan.desired.local_endpoints.iter();
    let local = local.filter(|it| it.vni == vni);
    let own = local.clone().filter(|it| it.is_gateway());
    let guests = local.filter(|_| !served.is_empty());
    NetworkRoutes {
        vni,
        addresses: own.flat_map(|it| &it.addresses).map(|it| it.0).collect(),
        steered: steered.collect(),
        local_endpoints: guests
            .map(|it| (it.mac, it.addresses.iter().map(|it| it.0).collect()))
            .collect(),
        served,
    }
}

fn missing_addresses(plan: &Plan<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for route in &plan.desired.routing.routers.served {
        let addresses = route.addresses.iter();
        for address in addresses.filter(|it| !plan.underlay.local_addresses.contains(it)) {
            let reason = format!(
                "this router drops the traffic of the route {}, because none of its interfaces has \
                 the egress address {address}",
                route.name
            );
            let remedy = format!(
                "add {address} to an interface, or name another address with `overlay route update \
                 {} --via NODE=ADDRESS`",
                route.name
            );
            let problem = Problem::closing(
                ProblemCode::ROUTE_ADDRESS_MISSING,
                ProblemSubject::Node,
                reason,
            );
            problems.push(problem.with_remedy(remedy));
        }
    }
    problems
}

#[cfg(test)]
mod tests;
