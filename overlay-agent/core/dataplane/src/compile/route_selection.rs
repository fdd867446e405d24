//! Determines the destinations that a container must send to its gateway, because a route selects the
//! container or may do so.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use super::plan::Plan;
use crate::{
    desired::{LocalEndpoint, NetnsRef},
    objects::route_selection::RouteSelection,
    routing::{
        Routing,
        routers::{LINK_SCOPED, SteeredRoute},
    },
};

/// Iterates over the routes that select `endpoint`, or that wait for its labels.
pub(super) fn routes_of<'a>(
    routing: &'a Routing,
    endpoint: &'a LocalEndpoint,
) -> impl Iterator<Item = &'a SteeredRoute> {
    routing
        .routers
        .steered_in(endpoint.vni)
        .filter(move |route| {
            let mut addresses = endpoint.addresses.iter();
            addresses.any(|(it, _)| route.sources.contains(it) || route.undecided.contains(it))
        })
}

pub(super) fn compile(plan: &Plan<'_>, endpoint: &LocalEndpoint) -> RouteSelection {
    let routing = &plan.desired.routing;
    let routes = Vec::from_iter(routes_of(routing, endpoint));
    if routes.is_empty() || matches!(endpoint.netns, NetnsRef::Host | NetnsRef::Runtime(_)) {
        return RouteSelection::default();
    }
    let gateway = routing.gateway(endpoint.vni);
    let mut spared = BTreeSet::from(LINK_SCOPED);
    spared.extend(routing.link_subnets(endpoint));
    let owned = routing.owned.iter().filter(|it| it.vni == endpoint.vni);
    spared.extend(owned.map(|it| it.subnet));
    let orchestrated = routing.orchestrated.iter();
    spared.extend(orchestrated.flat_map(|it| &it.cluster_ip_rules.service_subnets));
    // A gateway with egress forwards the packets for the host's own routes.
    let host_routes = (plan.underlay.host_routes.iter().copied())
        .filter(|_| !gateway.is_some_and(|it| it.egress));
    let mut others = plan.desired.local_endpoints.iter();
    RouteSelection {
        prefixes: prefixes(&routes, &spared, &host_routes.collect()),
        gateways: gateway.map(|it| it.addresses.clone()).unwrap_or_default(),
        has_sibling: others.any(|it| it.netns == endpoint.netns && it != endpoint),
    }
}

/// Decides each prefix that the arguments name. The decision holds for the addresses that no longer
/// prefix contains. `host_routes` are spared only from a route to all destinations.
fn prefixes(
    routes: &[&SteeredRoute],
    spared: &BTreeSet<IpNet>,
    host_routes: &BTreeSet<IpNet>,
) -> BTreeMap<IpNet, bool> {
    let covers = |all: &BTreeSet<IpNet>, prefix: &IpNet| all.iter().any(|it| it.contains(prefix));
    let destinations = || routes.iter().map(|it| &it.destinations);
    let named = destinations().flat_map(|it| it.included.union(&it.excluded));
    let named = named.chain(spared).chain(host_routes);
    let relevant = named.filter(|prefix| destinations().any(|it| covers(&it.included, prefix)));
    let decided = relevant.map(|prefix| {
        let min_length = u8::from(covers(host_routes, prefix));
        let is_selected = destinations().any(|route| {
            let mut included = route.included.iter();
            included.any(|it| it.contains(prefix) && it.prefix_len() >= min_length)
                && !covers(&route.excluded, prefix)
        });
        (*prefix, is_selected && !covers(spared, prefix))
    });
    decided.collect()
}
