//! Handles the driver calls for Swarm networks. These calls never change the cluster's networks, so
//! they also work on a worker.

use std::time::Duration;

use overlay_api::{ApiError, Code};
use overlay_cluster::network::{networks::ClusterNetwork, origin::is_orchestrated};
use tokio::time::{Instant, sleep};

use super::identity::{KnownNetworks, NETWORK_ID_LABEL, parse_options};
use crate::{
    Driver,
    client::swarm_queries::SwarmSettings,
    protocol::{CreateNetwork, DockerId},
};

/// Maximum time for which a task waits for its network. The tasks of a removed stack hold the
/// network's name and subnet for their stop grace period, which is 10 seconds by default.
const CREATION_TIMEOUT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Driver {
    pub(super) fn known_networks(&self) -> Result<KnownNetworks, ApiError> {
        Ok(KnownNetworks {
            networks: self.agent.cluster_networks()?,
            recorded: self.ids.networks(),
        })
    }

    /// Runs when Docker starts the managed plugin, which may be just before the host joins a swarm.
    pub(crate) async fn prepare_for_swarm(&self) {
        let shared = (self.agent).share_vxlan_port(SwarmSettings::DEFAULT_VXLAN_PORT);
        match shared.await {
            Ok(was_exclusive) => self.swarm.on_port_shared(was_exclusive),
            Err(error) => tracing::debug!(%error, "cannot share the VXLAN port with Docker yet"),
        }
        self.swarm.wake.notify_one();
    }

    /// Handles `CreateNetwork` by waiting until a manager has created the cluster network.
    pub(crate) async fn await_swarm_network(&self, create: &CreateNetwork) -> Result<(), ApiError> {
        let (id, options) = (&create.network, parse_options(&create.options())?);
        let subnets = create.pools().map(|pool| pool.pool).collect();
        let started = Instant::now();
        loop {
            let known = self.known_networks()?;
            let found = known.by_id(id.as_str());
            if let Some(network) = found.or_else(|| known.unowned(&subnets, options.encrypted)) {
                let saved = self.ids.set_network(id, network.vni).await;
                return saved.map_err(|error| ApiError::from_error(Code::Internal, &error));
            }
            // Another Swarm network with this subnet is probably being removed.
            if let Some((other, error)) = known.overlapping(&subnets)
                && !is_orchestrated(other)
            {
                return Err(error);
            }
            if started.elapsed() > CREATION_TIMEOUT {
                return Err(missing_network(id));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the cluster network of a Swarm network that this Docker daemon has already created.
    pub(crate) async fn resolve_swarm_network(
        &self,
        id: &DockerId,
    ) -> Result<ClusterNetwork, ApiError> {
        let found = self.known_networks()?.by_id(id.as_str()).cloned();
        let network = found.ok_or_else(|| missing_network(id))?;
        // `CreateNetwork` has no name, so it may have bound a network of an earlier release wrongly.
        if network.labels.get(NETWORK_ID_LABEL).is_none()
            && let Ok(listed) = self.docker.network(id).await
            && listed.name != network.name.as_str()
        {
            let _ignored = self.ids.remove_network(id).await;
            return Err(missing_network(id));
        }
        // The cluster network may have been created again, with another VNI.
        self.save_network(id, network.vni).await;
        Ok(network)
    }
}

fn missing_network(id: &DockerId) -> ApiError {
    ApiError::new(
        Code::NotFound,
        format!("no manager of the overlay cluster has created Swarm network {id}"),
        "run `overlay status` on a Swarm manager to see why",
    )
}
