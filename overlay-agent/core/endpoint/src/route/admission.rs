//! Validates routes on the leader.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_cluster::{
    names::{Labels, sanitize_for_error},
    network::{
        connectivity::ConnectivityOptions,
        edit::NetworkEdit,
        networks::{ClusterNetwork, NetworkRequest},
    },
    replicated::{
        row_error::{
            MAX_ROUTE_DESTINATIONS, MAX_ROUTERS, MAX_ROUTES, RouteError, RowWriteError,
            check_min_release,
        },
        state::ClusterState,
    },
    rows::{
        RowSubject,
        log::{RowWrite, Rows},
    },
};
use overlay_dataplane::routing::routers::Destinations;
use overlay_ebpf::abi::Vni;
use overlay_gossip::record::is_dns_label;
use overlay_primitives::address::{family::nets_overlap, subnet::special_use};

use super::{NO_ROUTE, Route, Router};

pub fn check_name(name: &str) -> Result<(), RouteError> {
    let is_lower_case = !name.contains(|it: char| it.is_ascii_uppercase());
    match is_dns_label(name, b"-_.") && is_lower_case && name != NO_ROUTE {
        true => Ok(()),
        false => Err(RouteError::Name(sanitize_for_error(name))),
    }
}

/// Checks the parts of a route that do not depend on the cluster. Only an orchestrator's route may
/// lack routers, so that its traffic is dropped while no node qualifies.
pub fn check_form(route: &Route) -> Result<(), RouteError> {
    check_name(&route.name)?;
    let Destinations { included, excluded } = &route.destinations;
    if included.is_empty() || included.len() + excluded.len() > MAX_ROUTE_DESTINATIONS {
        return Err(RouteError::DestinationCount);
    }
    if let Some(subnet) = included
        .iter()
        .chain(excluded)
        .find(|it| **it != it.trunc())
    {
        return Err(RouteError::HostBits(*subnet));
    }
    let is_missing = route.routers.is_empty() && !route.is_orchestrated;
    match is_missing || route.routers.len() > MAX_ROUTERS {
        true => Err(RouteError::RouterCount),
        false => Ok(()),
    }
}

/// Checks that `route` may be created in `network`, or may replace the route with its name.
pub fn check(log: &ClusterState, network: Vni, route: &Route) -> Result<(), RowWriteError> {
    check_write(log, &route.to_row_write(log.rows(), network))
}

/// Validates the routes in a row write against the state that the write leads to.
pub fn check_write(log: &ClusterState, write: &RowWrite) -> Result<(), RowWriteError> {
    let changes = write.rows.iter().filter_map(|(key, row)| {
        let route = row.as_ref().map(|(_, it)| Route::from_row(key, it));
        Some(((Route::network_of_row(key)?, key.name.to_string()), route))
    });
    let changes = Vec::from_iter(changes);
    if changes.iter().all(|(_, route)| route.is_none()) {
        return Ok(());
    }
    // An older node would ignore the route, and send its traffic by another way.
    let members = log.member_list().iter().map(|(_, member)| member);
    let members = members.filter(|it| it.is_present());
    let releases = members.map(|it| (&it.name, &it.contact.software));
    check_min_release(releases, Route::MIN_RELEASE)?;

    let routes = all_routes(log).map(|(network, it)| ((network, it.name.clone()), it));
    let mut routes = BTreeMap::from_iter(routes);
    let count = routes.len();
    for (id, route) in &changes {
        match route {
            Some(route) => routes.insert(id.clone(), route.clone()),
            None => routes.remove(id),
        };
    }
    if routes.len() > count.max(MAX_ROUTES) {
        return Err(RouteError::Full.into());
    }
    for ((vni, name), route) in &changes {
        let Some(route) = route else { continue };
        let unknown = |_| RowWriteError::Subject(RowSubject::Network(*vni));
        let network = log.networks().get(*vni).map_err(unknown)?;
        check_form(route)?;
        check_network(network.name.as_str(), &network.labels)?;
        check_routers(log, network, route)?;
        let others = routes
            .iter()
            .filter(|(id, _)| id.0 == *vni && id.1 != *name);
        for (_, other) in others {
            check_conflict(log, route, other)?;
        }
    }
    Ok(())
}

/// Rejects a network that would inherit a retained route and could not follow it.
pub fn check_new_network(
    log: &ClusterState,
    request: &NetworkRequest,
) -> Result<(), RowWriteError> {
    let network = request.name.as_str();
    match Route::retained(log.rows(), Some(network)).pop() {
        Some((_, route)) if check_network(network, &request.labels).is_err() => {
            let (network, route) = (network.to_owned(), route.name);
            Err(RouteError::Retained { network, route }.into())
        }
        _ => Ok(()),
    }
}

/// Rejects an edit that takes the gateways away from a network with routes.
pub fn check_edit(
    rows: &Rows,
    network: &ClusterNetwork,
    edit: &NetworkEdit,
) -> Result<(), RowWriteError> {
    let has_gateways = |it: ClusterNetwork| ConnectivityOptions::from_labels(&it.labels).gateway;
    match Route::in_network(rows, network.vni).next() {
        Some(route) if edit.apply(network).is_ok_and(|it| !has_gateways(it)) => {
            let (network, route) = (network.name.to_string(), route.name);
            Err(RouteError::NeedsGateways { network, route }.into())
        }
        _ => Ok(()),
    }
}

/// Whether the cluster has a route, or retains one. A node before [`Route::MIN_RELEASE`] must not
/// join such a cluster.
pub fn has_routes(log: &ClusterState) -> bool {
    all_routes(log).next().is_some() || !Route::retained(log.rows(), None).is_empty()
}

fn all_routes(log: &ClusterState) -> impl Iterator<Item = (Vni, Route)> {
    let networks = log.networks().iter().map(|it| it.vni);
    networks.flat_map(move |vni| Route::in_network(log.rows(), vni).map(move |it| (vni, it)))
}

fn check_network(name: &str, labels: &Labels) -> Result<(), RouteError> {
    let options = ConnectivityOptions::from_labels(labels);
    match (options.internal, options.gateway) {
        (true, _) => Err(RouteError::Internal(name.to_owned())),
        (false, false) => Err(RouteError::NoGateways(name.to_owned())),
        (false, true) => Ok(()),
    }
}

fn router_name(log: &ClusterState, router: &Router) -> String {
    let member = log.member_list().get(&router.node);
    member.map_or_else(|| router.node.to_string(), |it| it.name.to_string())
}

/// A router that the route already has may stay after its node was removed, so that the route's other
/// settings can still be changed.
fn check_routers(
    log: &ClusterState,
    network: &ClusterNetwork,
    route: &Route,
) -> Result<(), RouteError> {
    let current = Route::by_name(log.rows(), network.vni, &route.name).unwrap_or_default();
    for (index, it) in route.routers.iter().enumerate() {
        let router = router_name(log, it);
        let is_same = |other: &Router| other.node == it.node;
        if route.routers.iter().take(index).any(is_same) {
            return Err(RouteError::RouterTwice(router));
        }
        let is_invalid = |address: &&IpAddr| {
            special_use(&IpNet::from(**address)).is_some()
                || addresses_in_family(it, **address).count() > 1
        };
        if let Some(&address) = it.addresses.iter().find(is_invalid) {
            return Err(RouteError::Address { router, address });
        }
        if current.routers.iter().any(is_same) {
            continue;
        }
        let Ok(member) = log.member_list().present_member(&it.node) else {
            return Err(RouteError::NotMember(router));
        };
        if network.may_host(&member.labels).is_err() {
            let network = network.name.to_string();
            return Err(RouteError::Excluded { router, network });
        }
    }
    Ok(())
}

fn addresses_in_family(router: &Router, like: IpAddr) -> impl Iterator<Item = &IpAddr> {
    let addresses = router.addresses.iter();
    addresses.filter(move |it| it.is_ipv4() == like.is_ipv4())
}

/// A router sees only the sender's host and the destination, and not the route that the sender chose.
/// It must therefore have one source address for each destination.
fn check_conflict(log: &ClusterState, route: &Route, other: &Route) -> Result<(), RouteError> {
    for ours in &route.routers {
        let Some(theirs) = other.routers.iter().find(|it| it.node == ours.node) else {
            continue;
        };
        let differs = |subnet: &IpNet| {
            addresses_in_family(ours, subnet.addr()).ne(addresses_in_family(theirs, subnet.addr()))
        };
        let shared = shared_subnets(&route.destinations, &other.destinations);
        if let Some(subnet) = shared.into_iter().find(differs) {
            return Err(RouteError::Conflict {
                other: other.name.clone(),
                router: router_name(log, ours),
                subnet,
            });
        }
    }
    Ok(())
}

/// Returns the included subnets that contain an address to which both routes lead.
fn shared_subnets(first: &Destinations, second: &Destinations) -> Vec<IpNet> {
    let excluded = Vec::from_iter(first.excluded.union(&second.excluded).copied());
    let excluded = IpNet::aggregate(&excluded);
    let mut shared = Vec::new();
    for a in &first.included {
        let overlapping = second.included.iter().filter(|b| nets_overlap(a, b));
        shared.extend(overlapping.map(|b| if a.contains(b) { *b } else { *a }));
    }
    shared.retain(|subnet| !excluded.iter().any(|it| it.contains(subnet)));
    shared
}
