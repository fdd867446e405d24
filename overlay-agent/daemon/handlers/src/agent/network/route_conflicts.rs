//! Detects subnets that overlap the routes of this host.

use ipnet::IpNet;
use overlay_api::{ApiError, Code};
use overlay_kernel::{devices::links, routing::routes, rtnl};
use overlay_node_runtime::api_errors as errors;
use overlay_primitives::address::subnet::{self, RouteConflict};

/// Lists the destinations in this host's main routing table, each with a description of its route.
pub async fn host_routes() -> Result<Vec<(IpNet, String)>, ApiError> {
    let host = rtnl::Handle::open().map_err(|error| errors::internal(&error))?;
    let devices = links::list(&host)
        .await
        .map_err(|error| errors::internal(&error))?;
    let routes = routes::list_main_table(&host, &devices, |_| true).await;
    routes.map_err(|error| errors::internal(&error))
}

/// Rejects a subnet that overlaps one of `routes`, because the host would lose access to that
/// route's destination.
pub(crate) fn check_routes(subnet: IpNet, routes: &[(IpNet, String)]) -> Result<(), ApiError> {
    subnet::check_route_conflicts(&subnet, routes).map_err(
        |RouteConflict { route, what, .. }| {
            ApiError::new(
                Code::Conflict,
                format!("subnet {subnet} overlaps this host's route to {route} ({what})"),
                "choose another subnet",
            )
        },
    )
}
