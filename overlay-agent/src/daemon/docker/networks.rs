//! Networks that an engine creates and removes.
//!
//! An engine does not tell the name of a network that it creates, and has it in its API a moment later. So the cluster's
//! network is made at once, which finds out all that may be wrong, under the engine's identifier. When the name is known, it
//! takes the place of that ([`super::follow_networks`]). Meanwhile no other node shows the network to its engine.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use overlay_core::network::networks::ClusterNetwork;
use overlay_ebpf::abi::Vni;
use serde_json::{Value, json};

use super::{
    Driver,
    client::DockerClientError,
    protocol::{CreateNetwork, DockerId, is_unnamed},
    translate::{DockerNetworkSpec, is_compose_network, matches_cluster_network, unknown_network},
};
use crate::api::{ApiError, Code};

/// For a network to get its name.
pub const NAMING_TIMEOUT: Duration = Duration::from_secs(6);
/// For the last containers of a network that a swarm has removed.
const SWARM_REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Between two looks at whether it has.
pub const NAMING_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Driver {
    pub(super) async fn create_network(&self, create: CreateNetwork) -> Result<Value, ApiError> {
        let spec = DockerNetworkSpec::from_request(&create)?;
        let networks = self.agent.cluster_networks()?;
        let stored = self.ids.network(&create.network);
        let existing = match stored.filter(|vni| networks.contains_key(vni)) {
            // The engine may ask twice.
            Some(vni) => Some(vni),
            None => spec.find_existing(&networks, (self.scope, &self.agent.node_id()?))?,
        };
        let vni = match existing {
            Some(vni) => vni,
            None => {
                if let Some(managers) = self.agent.describe_managers_if_worker()? {
                    return Err(ApiError::new(
                        Code::NotManager,
                        "this node is a worker, and only managers can create networks",
                        format!(
                            "run the command on manager {managers}; the network then appears in \
                             `docker network ls` on this host automatically"
                        ),
                    ));
                }
                self.agent
                    .networks
                    .create_network(spec.into_unnamed_request(self.scope)?)
                    .await?
                    .vni
            }
        };
        let saved = self.ids.set_network(&create.network, vni).await;
        saved.map_err(|error| ApiError::from_error(Code::Internal, &error))?;
        self.wake.notify_one();
        Ok(json!({}))
    }

    /// The engine forgets a network; the cluster's stays, because `docker network prune` calls the same. That of a compose
    /// project goes with it where the engine made it and nobody uses it: the next `up` makes it anew.
    pub(super) async fn delete_network(&self, id: &DockerId) -> Result<(), ApiError> {
        let vni = self.ids.network(id);
        let networks = self.agent.cluster_networks().unwrap_or_default();
        if let Some(network) = vni.and_then(|vni| networks.get(&vni)) {
            self.recently_removed().insert(network.vni, Instant::now());
            if is_unnamed(network) {
                match self
                    .agent
                    .networks
                    .remove_network(network.name.to_string())
                    .await
                {
                    // It gets its name at this moment, and stays.
                    Err(error) if matches!(error.code, Code::NotFound | Code::Conflict) => {}
                    removed => removed?,
                }
            } else if is_compose_network(network, &self.agent.node_id()?)
                && let Err(error) = self
                    .agent
                    .networks
                    .remove_network(network.name.to_string())
                    .await
            {
                tracing::debug!(network = %network.name, %error, "did not remove the cluster network of a Docker Compose project");
            }
        }
        let result = self.ids.remove_network(id).await;
        result.map_err(|error| ApiError::from_error(Code::Internal, &error))
    }

    /// The swarm has removed a network, and with its last container the cluster's goes, too.
    pub(super) async fn free_network(&self, id: &DockerId) {
        let started = Instant::now();
        while let Some(vni) = self.ids.network(id) {
            let networks = self.agent.cluster_networks().unwrap_or_default();
            let Some(network) = networks.get(&vni) else {
                break;
            };
            match self
                .agent
                .networks
                .remove_network(network.name.to_string())
                .await
            {
                Ok(()) => break,
                Err(_) if started.elapsed() < SWARM_REMOVAL_TIMEOUT => {
                    tokio::time::sleep(NAMING_POLL_INTERVAL * 50).await
                }
                Err(error) => {
                    tracing::warn!(network = %network.name, %error, "failed to remove a cluster network that was deleted from Docker Swarm");
                    break;
                }
            }
        }
        if let Err(error) = self.ids.remove_network(id).await {
            tracing::warn!(%error, "failed to delete the stored record of a Docker Swarm network");
        }
    }

    /// The cluster's network that an engine means. It may not have its name yet.
    pub(super) async fn resolve_network(&self, id: &DockerId) -> Result<ClusterNetwork, ApiError> {
        let started = Instant::now();
        loop {
            let networks = self.agent.cluster_networks()?;
            let stored = self.ids.network(id);
            let vni = match stored.filter(|vni| networks.contains_key(vni)) {
                Some(vni) => Some(vni),
                None => match self.match_network_via_docker(id, &networks).await {
                    Err(error) if error.is_not_found() => return Err(unknown_network(id)),
                    result => result.ok().flatten(),
                },
            };
            let found = vni.and_then(|vni| networks.get(&vni));
            if let Some(network) = found.filter(|network| !is_unnamed(network)) {
                return Ok(network.clone());
            }
            if started.elapsed() > NAMING_TIMEOUT {
                return Err(unknown_network(id));
            }
            tokio::time::sleep(NAMING_POLL_INTERVAL).await;
        }
    }

    async fn match_network_via_docker(
        &self,
        id: &DockerId,
        networks: &BTreeMap<Vni, ClusterNetwork>,
    ) -> Result<Option<Vni>, DockerClientError> {
        let docker_network = self.docker.network(id).await?;
        let mut all = networks.values();
        let found = all.find(|network| matches_cluster_network(&docker_network, network));
        if let Some(found) = found {
            self.save_network(id, found.vni).await;
        }
        Ok(found.map(|network| network.vni))
    }

    pub(super) async fn save_network(&self, id: &DockerId, vni: Vni) {
        if let Err(error) = self.ids.set_network(id, vni).await {
            tracing::warn!(%error, "failed to store a Docker network on disk; the record will be lost when the \
                 agent stops");
        }
    }
}
