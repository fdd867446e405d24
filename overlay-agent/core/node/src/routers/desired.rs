//! Writes the router groups into the desired data plane.

use overlay_cluster::id::NodeId;
use overlay_dataplane::routing::{
    OwnedSubnet, Routing,
    routers::{Destinations, NextHop, RouterSource, ServedRoute, SourceScope, SteeredRoute},
};

use super::{
    group::{GroupName, GroupRouter, RouterGroup, RouterState},
    users::all_destinations,
};

/// The name of [`GroupName::UnknownRoute`] in the data plane. A route cannot have this name.
pub(super) const UNKNOWN_ROUTE: &str = "UNKNOWN";

/// Adds a group to [`Routing::owned`] and [`Routing::routers`]. `own` is this node.
pub(super) fn add(group: &RouterGroup, own: NodeId, routing: &mut Routing) {
    match &group.name {
        GroupName::Lan(subnet) => {
            let owned = group.next_hop().and_then(|router| {
                Some(OwnedSubnet {
                    vni: group.vni,
                    subnet: *subnet,
                    mac: router.mac,
                    via: *router.gateway_addresses.first()?,
                })
            });
            routing.owned.extend(owned);
            if group.routers.len() > 1 {
                let accepted = group.routers.iter();
                for router in accepted.filter(|it| it.state != RouterState::Refused) {
                    permit_sources(
                        group,
                        router,
                        &group.destinations,
                        SourceScope::Endpoints,
                        routing,
                    );
                }
            }
        }
        GroupName::UnknownRoute => add_route(group, UNKNOWN_ROUTE, own, routing),
        GroupName::Route(name) => add_route(group, name, own, routing),
    }
}

fn add_route(group: &RouterGroup, name: &str, own: NodeId, routing: &mut Routing) {
    let users = &group.users;
    for router in group.routers.iter().filter(|it| it.state.is_addressable()) {
        if router.node == own || users.has_senders() {
            // An ICMP error from a hop behind the router can have any source.
            permit_sources(
                group,
                router,
                &all_destinations(),
                SourceScope::Gateways,
                routing,
            );
        }
        if router.node == own {
            routing.routers.served.push(ServedRoute {
                vni: group.vni,
                name: name.to_owned(),
                destinations: group.destinations.clone(),
                addresses: router.fixed_addresses.clone(),
            });
        }
    }
    if !users.has_senders() && users.undecided.is_empty() {
        return;
    }
    let has_gateway = (routing.gateway(group.vni)).is_some_and(|it| !it.ingress.is_exclusive);
    let next_hop = match group.next_hop().filter(|_| has_gateway) {
        None => NextHop::Unavailable,
        Some(router) if router.node == own => NextHop::Local,
        Some(router) => NextHop::Remote {
            mac: router.mac,
            addresses: router.gateway_addresses.clone(),
        },
    };
    routing.routers.steered.push(SteeredRoute {
        vni: group.vni,
        name: name.to_owned(),
        destinations: group.destinations.clone(),
        sources: users.endpoints.keys().copied().collect(),
        undecided: users.undecided.keys().copied().collect(),
        includes_host: users.includes_host,
        next_hop,
    });
}

fn permit_sources(
    group: &RouterGroup,
    router: &GroupRouter,
    sources: &Destinations,
    scope: SourceScope,
    routing: &mut Routing,
) {
    let subnets = sources.included.iter();
    (routing.routers.sources).extend(subnets.map(|subnet| RouterSource {
        vni: group.vni,
        mac: router.mac,
        subnet: *subnet,
        scope,
    }));
}
