//! Finds the routes that this host and its containers use.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use overlay_dataplane::{
    desired::LocalEndpoint,
    routing::{FloatingClaim, routers::Destinations},
};
use overlay_endpoint::route::{ROUTE_LABEL, Route, RouteSelector};
use overlay_policy::{
    EndpointIdentity, Identity, PolicySet,
    identity::{NAMESPACE_NAME_LABEL, stored_value},
};

use super::group::GroupUsers;
use crate::local_endpoints::identity::local_identity;

/// The users of one network's routes.
#[derive(Debug, Default)]
pub(super) struct RouteUsers {
    /// The users of each route, in the order of the routes.
    pub by_route: Vec<GroupUsers>,
    /// The users that name a missing or forbidden route. No other route applies to such a user.
    pub stranded: GroupUsers,
    /// The name of each stranded endpoint, or `None` for the host, with the route that it names.
    pub missing: Vec<(Option<String>, String)>,
}

/// The source of the namespaces' labels in one network.
#[derive(Clone, Copy)]
pub(super) struct Namespaces<'a> {
    pub policies: &'a PolicySet,
    /// Whether an orchestrator supplies the namespaces. A missing namespace may then still arrive.
    pub are_orchestrated: bool,
}

/// `host_routes` are the names of the routes that the host has chosen.
pub(super) fn find<'a>(
    routes: &[Route],
    containers: impl Iterator<Item = &'a LocalEndpoint>,
    floating: &[FloatingClaim],
    host_routes: &[String],
    namespaces: Namespaces<'_>,
) -> RouteUsers {
    let mut users = RouteUsers {
        by_route: vec![GroupUsers::default(); routes.len()],
        ..RouteUsers::default()
    };
    let exists = |name: &String| routes.iter().any(|it| it.name == *name);
    let missing = host_routes.iter().filter(|name| !exists(name));
    (users.missing).extend(missing.map(|name| (None, name.clone())));
    users.stranded.includes_host = !users.missing.is_empty();
    for (route, of_route) in routes.iter().zip(&mut users.by_route) {
        of_route.includes_host = users.missing.is_empty() && host_routes.contains(&route.name);
    }
    for endpoint in containers {
        if !routes.is_empty() || chosen_route(endpoint).is_some() {
            users.add_container(routes, endpoint, floating, namespaces);
        }
    }
    users
}

impl RouteUsers {
    fn add_container(
        &mut self,
        routes: &[Route],
        endpoint: &LocalEndpoint,
        floating: &[FloatingClaim],
        namespaces: Namespaces<'_>,
    ) {
        let (identity, chosen) = (local_identity(endpoint), chosen_route(endpoint));
        let is_named = |route: &Route| {
            chosen.is_some_and(|it| it == route.name || it == stored_value(&route.name).as_str())
        };
        // `None` means that the answer depends on labels that are not known yet.
        let is_used = |route: &Route| match (&route.selector, &identity) {
            (None, _) if chosen.is_some() || identity.is_some() => Some(is_named(route)),
            (Some(selector), Some(identity)) => {
                let are_orchestrated = namespaces.are_orchestrated || route.is_orchestrated;
                is_selected(selector, identity, namespaces.policies, are_orchestrated)
            }
            _ => None,
        };
        let entries = || {
            let claims = floating.iter();
            let claims = claims.filter(|it| (it.vni, it.mac) == (endpoint.vni, endpoint.mac));
            let own = endpoint.addresses.iter().map(|it| it.0);
            (own.chain(claims.map(|it| it.address))).map(|it| (it, endpoint.name.clone()))
        };
        if let Some(name) = chosen
            && !(routes.iter()).any(|it| is_named(it) && is_used(it) != Some(false))
        {
            self.stranded.endpoints.extend(entries());
            let user = Some(endpoint.name.clone());
            self.missing.push((user, name.to_owned()));
            return;
        }
        for (route, users) in routes.iter().zip(&mut self.by_route) {
            match is_used(route) {
                Some(true) => users.endpoints.extend(entries()),
                Some(false) => {}
                None => users.undecided.extend(entries()),
            }
        }
    }
}

/// Returns the value of an endpoint's [`ROUTE_LABEL`], if that is known and not empty.
fn chosen_route(endpoint: &LocalEndpoint) -> Option<&str> {
    let value = match &endpoint.exposed.identity {
        EndpointIdentity::Known(identity) => identity.labels.get(ROUTE_LABEL),
        EndpointIdentity::FromLabels | EndpointIdentity::Pending => None,
    };
    (value.or_else(|| endpoint.labels.get(ROUTE_LABEL))).filter(|it| !it.is_empty())
}

/// Returns `None` if the result depends on the labels of a namespace that has not arrived.
fn is_selected(
    selector: &RouteSelector,
    identity: &Identity,
    policies: &PolicySet,
    are_orchestrated: bool,
) -> Option<bool> {
    if !selector.endpoints.matches(&identity.labels) {
        return Some(false);
    }
    let is_complete = !are_orchestrated || policies.namespaces.contains_key(&identity.namespace);
    let namespace = policies.namespace_labels(&identity.namespace);
    let mut result = Some(true);
    for requirement in &selector.namespaces.0 {
        if !is_complete && requirement.key != NAMESPACE_NAME_LABEL {
            result = None;
        } else if !requirement.matches(&namespace.labels) {
            return Some(false);
        }
    }
    result
}

/// Returns all addresses of both IP families.
pub(super) fn all_destinations() -> Destinations {
    let all = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    Destinations {
        included: all.map(|it| IpNet::new_assert(it, 0)).into(),
        ..Destinations::default()
    }
}
