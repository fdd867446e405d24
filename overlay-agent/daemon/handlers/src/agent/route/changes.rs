//! Translates requests about routes into row writes, without I/O. The leader checks the writes.

use overlay_api::{
    ApiError, Code,
    routing::{RouteChanges, RouteDefinition, RouteUpdate, RouterSpec},
};
use overlay_cluster::{
    id::NodeId,
    replicated::{error::LogCommandError, row_error::RowWriteError, state::ClusterState},
    rows::log::RowWrite,
};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::route::{Route, Router, admission};
use overlay_primitives::text::visible::escape_line;

use crate::agent::cluster::lookup::not_found;

pub(super) fn creation(
    log: &ClusterState,
    request: &RouteDefinition,
) -> Result<RowWrite, ApiError> {
    let RouteDefinition { name, network, .. } = request;
    if Route::by_name(log.rows(), find_network(log, network)?, name).is_some() {
        return Err(ApiError::new(
            Code::Conflict,
            format!("network {network} already has a route named {name}"),
            "choose another name, or change the route with `overlay route update`",
        ));
    }
    replacement(log, request)
}

fn replacement(log: &ClusterState, request: &RouteDefinition) -> Result<RowWrite, ApiError> {
    admission::check_name(&request.name).map_err(|it| rejection(it.into()))?;
    let vni = find_network(log, &request.network)?;
    let route = Route::by_name(log.rows(), vni, &request.name).unwrap_or_else(|| Route {
        name: request.name.clone(),
        ..Route::default()
    });
    change(log, vni, route, &request.clone().into())
}

pub(super) fn update(
    log: &ClusterState,
    network: &str,
    name: &str,
    update: &RouteUpdate,
) -> Result<RowWrite, ApiError> {
    let vni = find_network(log, network)?;
    let route = Route::by_name(log.rows(), vni, name);
    let route = route.ok_or_else(|| unknown_route(network, name))?;
    change(log, vni, route, update)
}

fn change(
    log: &ClusterState,
    vni: Vni,
    mut route: Route,
    update: &RouteUpdate,
) -> Result<RowWrite, ApiError> {
    check_not_orchestrated(&route)?;
    update.apply_without_routers(&mut route);
    if let Some(via) = &update.via {
        let routers = via.iter().map(|it| find_router(log, it));
        route.routers = routers.collect::<Result<_, _>>()?;
    }
    Ok(route.to_row_write(log.rows(), vni))
}

/// Returns `None` if the route does not exist. `network` may be the name of a removed network.
pub(crate) fn removal(
    log: &ClusterState,
    network: &str,
    name: &str,
) -> Result<Option<RowWrite>, ApiError> {
    let rows = log.rows();
    let Ok(vni) = find_network(log, network) else {
        let mut retained = Route::retained(rows, Some(network)).into_iter();
        let exists = retained.any(|(_, it)| it.name == name);
        return Ok(exists.then(|| Route::retained_removal(rows, network, name)));
    };
    let Some(route) = Route::by_name(rows, vni, name) else {
        return Ok(None);
    };
    check_not_orchestrated(&route)?;
    Ok(Some(Route::removal(rows, vni, name)))
}

/// Combines all changes in one write, so that no traffic takes the default route while a route is
/// replaced.
pub(crate) fn combined(log: &ClusterState, changes: &RouteChanges) -> Result<RowWrite, ApiError> {
    let removals = changes.remove.iter();
    let removals = removals.filter_map(|(network, name)| removal(log, network, name).transpose());
    let mut all = RowWrite::default();
    for write in removals.chain(changes.set.iter().map(|it| replacement(log, it))) {
        let write = write?;
        all.expected_versions.extend(write.expected_versions);
        all.rows.extend(write.rows);
    }
    Ok(all)
}

fn check_not_orchestrated(route: &Route) -> Result<(), ApiError> {
    match route.is_orchestrated {
        true => Err(ApiError::new(
            Code::Conflict,
            format!("Kubernetes manages route {}", route.name),
            "change the Helm value `routes`, or `routes.yaml` in the ConfigMap `overlay`",
        )),
        false => Ok(()),
    }
}

fn find_router(log: &ClusterState, spec: &RouterSpec) -> Result<Router, ApiError> {
    let mut members = log.member_list().iter();
    let named = members.find(|(_, it)| it.is_present() && it.name.as_str() == spec.node);
    let node = named.map(|(id, _)| *id);
    let node = node.or_else(|| spec.node.parse::<NodeId>().ok());
    let mut addresses = spec.addresses.clone();
    addresses.sort();
    Ok(Router {
        node: node.ok_or_else(|| not_found("node", &escape_line(&spec.node)))?,
        addresses,
    })
}

fn find_network(log: &ClusterState, name: &str) -> Result<Vni, ApiError> {
    let found = log.networks().iter().find(|it| it.name.as_str() == name);
    let found = found.map(|it| it.vni);
    found.ok_or_else(|| not_found("network", name))
}

pub(crate) fn unknown_route(network: &str, name: &str) -> ApiError {
    ApiError::new(
        Code::NotFound,
        format!("network {network} has no route {}", escape_line(name)),
        "run `overlay route ls` to list the routes",
    )
}

pub(super) fn rejection(error: RowWriteError) -> ApiError {
    ApiError::from(&LogCommandError::from(error))
}
