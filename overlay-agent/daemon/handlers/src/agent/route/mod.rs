//! API handlers that list, create, change and remove routes.

pub(crate) mod changes;
pub(crate) mod diagnostics;
pub(crate) mod listing;

use std::sync::Arc;

use overlay_api::{
    ApiError,
    routing::{RouteChanges, RouteDefinition, RouteDetail, RouteUpdate, RouterSpec},
};
use overlay_cluster::{replicated::state::ClusterState, rows::log::RowWrite};
use overlay_endpoint::route::admission;
use overlay_node_runtime::NodeRuntime;

use self::changes::unknown_route;
use super::cluster::{
    lookup::{find_network, visible_rows, write_rows},
    manager_access::{no_cluster_state, require_manager},
    nodes::find_node,
};

/// Handles the API calls for routes.
pub struct RouteApi {
    pub(crate) runtime: Arc<NodeRuntime>,
}

impl RouteApi {
    pub(crate) fn routes(&self) -> Result<Vec<RouteDetail>, ApiError> {
        Ok(listing::all(&self.runtime))
    }

    pub(crate) async fn create_route(
        &self,
        mut request: RouteDefinition,
    ) -> Result<RouteDetail, ApiError> {
        request.network = self.network_name(request.network);
        self.name_routers(&mut request.via);
        self.commit(|log| changes::creation(log, &request)).await?;
        self.describe(&request.network, &request.name)
    }

    pub(crate) async fn update_route(
        &self,
        network: String,
        name: String,
        mut update: RouteUpdate,
    ) -> Result<RouteDetail, ApiError> {
        let network = self.network_name(network);
        if let Some(via) = &mut update.via {
            self.name_routers(via);
        }
        self.commit(|log| changes::update(log, &network, &name, &update))
            .await?;
        self.describe(&network, &name)
    }

    pub(crate) async fn remove_route(&self, network: String, name: String) -> Result<(), ApiError> {
        let network = self.network_name(network);
        self.commit(|log| {
            changes::removal(log, &network, &name)?.ok_or_else(|| unknown_route(&network, &name))
        })
        .await
    }

    pub(crate) async fn apply_routes(&self, request: RouteChanges) -> Result<(), ApiError> {
        self.commit(|log| changes::combined(log, &request)).await
    }

    /// Commits a write, and waits until this node's kernel reflects it.
    async fn commit(
        &self,
        build: impl FnOnce(&ClusterState) -> Result<RowWrite, ApiError>,
    ) -> Result<(), ApiError> {
        let write = require_manager(&self.runtime)?.with_log(|log| {
            let log = log.ok_or_else(no_cluster_state)?;
            let write = build(log)?;
            // A leader of an older release would commit the write without this check.
            admission::check_write(log, &write).map_err(changes::rejection)?;
            Ok::<_, ApiError>(write)
        })?;
        if !write.rows.is_empty() {
            write_rows(&self.runtime, write, visible_rows).await?;
            self.runtime.wait_until_applied().await;
        }
        Ok(())
    }

    /// Replaces a VNI with its network's name.
    fn network_name(&self, name_or_vni: String) -> String {
        let network = find_network(&self.runtime, &name_or_vni);
        network.map_or(name_or_vni, |it| it.name.to_string())
    }

    /// Replaces `self` and the prefixes of node IDs with names.
    fn name_routers(&self, routers: &mut [RouterSpec]) {
        for router in routers {
            if let Ok(node) = find_node(&self.runtime, &router.node) {
                router.node = node.name.to_string();
            }
        }
    }

    fn describe(&self, network: &str, name: &str) -> Result<RouteDetail, ApiError> {
        let mut all = listing::all(&self.runtime).into_iter();
        let found = all.find(|it| it.network == network && it.name == name);
        found.ok_or_else(|| unknown_route(network, name))
    }
}
