//! Handles Docker's calls to create and delete networks outside a swarm.
//!
//! `CreateNetwork` does not include the network's name, which appears in the Docker API shortly
//! afterwards. The cluster network is therefore created immediately under a placeholder name
//! derived from Docker's ID, so that any error reaches the user's command. [`super::network_sync`]
//! later replaces the placeholder with the real name. Until then, other nodes do not create the
//! network in their Docker daemons.

use std::{collections::BTreeMap, time::Duration};

use overlay_api::{ApiError, Code};
use overlay_cluster::network::networks::ClusterNetwork;
use overlay_control::prepare::placeholder::is_unnamed;
use overlay_ebpf::abi::Vni;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::{
    Driver,
    translate::{DockerNetworkSpec, is_compose_network, matches_cluster_network, unknown_network},
};
use crate::{
    client::DockerClientError,
    protocol::{CreateNetwork, DockerId},
};

/// How long to wait for a network's placeholder name to be replaced by its real name.
pub const NAMING_TIMEOUT: Duration = Duration::from_secs(6);
/// Interval for polling whether a network has received its real name.
pub const NAMING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time for which an error waits for the name of this host in Docker.
const HOST_NAME_TIMEOUT: Duration = Duration::from_secs(3);

impl Driver {
    pub(super) async fn create_network(&self, create: CreateNetwork) -> Result<Value, ApiError> {
        let spec = DockerNetworkSpec::from_request(&create)?;
        let _naming = self.naming.lock().await;
        let networks = self.agent.cluster_networks()?;
        let stored = self.ids.network(&create.network);
        let existing = match stored.filter(|vni| networks.contains_key(vni)) {
            // Docker may repeat the call.
            Some(vni) => Some(vni),
            None => spec.find_existing(&networks, &self.agent.node_id()?, self.egress_setting())?,
        };
        let vni = match existing {
            Some(vni) => vni,
            None => {
                if let Some(managers) = self.agent.describe_managers_if_worker()? {
                    return Err(self.worker_error(&managers).await?);
                }
                self.agent
                    .networks
                    .create_network(spec.into_unnamed_request()?)
                    .await?
                    .vni
            }
        };
        let saved = self.ids.set_network(&create.network, vni).await;
        saved.map_err(|error| ApiError::from_error(Code::Internal, &error))?;
        self.wake.notify_one();
        Ok(json!({}))
    }

    /// Builds the error for a new network on a worker, with the command that promotes this node.
    async fn worker_error(&self, managers: &str) -> Result<ApiError, ApiError> {
        let view = self.agent.current.runtime()?.view();
        let own = view.peers.get(&view.node);
        let name = own.map_or_else(|| view.node.to_string(), |it| it.name.to_string());
        let promotion = match self.agent.follows_swarm() {
            true => {
                // The swarm knows this host by its host name, which may differ from the node's name.
                let host = timeout(HOST_NAME_TIMEOUT, self.docker.host_name()).await;
                let host = host.ok().and_then(Result::ok).unwrap_or(name);
                format!("docker node promote {host}")
            }
            false => format!("overlay node promote {name}"),
        };
        Ok(ApiError::new(
            Code::NotManager,
            "this node is a worker, and only managers can create networks",
            format!(
                "run the command on manager {managers}; the network then appears in \
                 `docker network ls` on this host automatically. To create networks on this host, \
                 run `{promotion}` on that manager"
            ),
        ))
    }

    /// Handles `DeleteNetwork`. The cluster network normally remains, because
    /// `docker network prune` sends the same call.
    ///
    /// A Docker Compose network is also removed from the cluster if this host created it and it is
    /// unused. The next `docker compose up` recreates it.
    pub(super) async fn delete_network(&self, id: &DockerId) -> Result<(), ApiError> {
        let _naming = self.naming.lock().await;
        let vni = self.ids.network(id);
        let networks = self.agent.cluster_networks().unwrap_or_default();
        if let Some(network) = vni.and_then(|vni| networks.get(&vni)) {
            self.recently_removed
                .lock()
                .insert(network.vni, Instant::now());
            if is_unnamed(network) {
                match self
                    .agent
                    .networks
                    .remove_network(network.name.to_string())
                    .await
                {
                    // Another manager has removed the placeholder, or an endpoint uses it.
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

    /// Returns the cluster network for a Docker network ID. Waits up to [`NAMING_TIMEOUT`] for the
    /// network to appear under its real name.
    pub(super) async fn resolve_network(&self, id: &DockerId) -> Result<ClusterNetwork, ApiError> {
        if id.is_swarm() {
            return self.resolve_swarm_network(id).await;
        }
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
