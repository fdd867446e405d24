//! The API handler that reports what new networks and services must avoid.

use ipnet::IpNet;
use overlay_api::{ApiError, network::Allocations};
use overlay_runtime::NodeRuntime;

use super::{manager_access::require_manager, route_conflicts::host_routes};

pub(super) async fn collect(
    runtime: &NodeRuntime,
    swarm_subnets: Vec<IpNet>,
) -> Result<Allocations, ApiError> {
    let manager = require_manager(runtime)?;
    let (routes, endpoints) = (host_routes().await?, runtime.endpoint_counts());
    let stored = manager.with_log(|log| log.map(|log| Allocations::from_state(log, &endpoints)));
    let stored = stored.ok_or_else(|| {
        ApiError::unavailable("this manager has not received the cluster state yet")
    })?;
    Ok(Allocations {
        routes,
        swarm_subnets,
        ..stored
    })
}
