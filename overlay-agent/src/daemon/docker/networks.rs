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
    engine::EngineError,
    protocol::{CreateNetwork, DockerId, is_unnamed},
    translate::{Wanted, is_of_project, is_same, unknown},
};
use crate::api::{ApiError, Code};

/// For a network to get its name.
pub const NAMED: Duration = Duration::from_secs(6);
/// For the last containers of a network that a swarm has removed.
const ENDING: Duration = Duration::from_secs(60);
/// Between two looks at whether it has.
pub const SOON: Duration = Duration::from_millis(20);

impl Driver {
    pub(super) async fn create_network(&self, create: CreateNetwork) -> Result<Value, ApiError> {
        let wanted = Wanted::of(&create)?;
        let networks = self.agent.cluster_networks()?;
        let again = self.known.network(&create.network);
        let existing = match again.filter(|vni| networks.contains_key(vni)) {
            // The engine may ask twice.
            Some(vni) => Some(vni),
            None => wanted.existing(&networks, (self.scope, &self.agent.node_id()?))?,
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
                    .create_network(wanted.unnamed(self.scope)?)
                    .await?
                    .vni
            }
        };
        let kept = self.known.set_network(&create.network, vni).await;
        kept.map_err(|error| ApiError::from_error(Code::Internal, &error))?;
        self.wake.notify_one();
        Ok(json!({}))
    }

    /// The engine forgets a network; the cluster's stays, because `docker network prune` calls the same. That of a compose
    /// project goes with it where the engine made it and nobody uses it: the next `up` makes it anew.
    pub(super) async fn delete_network(&self, id: &DockerId) -> Result<(), ApiError> {
        let vni = self.known.network(id);
        let networks = self.agent.cluster_networks().unwrap_or_default();
        if let Some(network) = vni.and_then(|vni| networks.get(&vni)) {
            self.removed().insert(network.vni, Instant::now());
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
            } else if is_of_project(network, &self.agent.node_id()?)
                && let Err(error) = self
                    .agent
                    .networks
                    .remove_network(network.name.to_string())
                    .await
            {
                tracing::debug!(network = %network.name, %error, "did not remove the cluster network of a Docker Compose project");
            }
        }
        let forgotten = self.known.forget_network(id).await;
        forgotten.map_err(|error| ApiError::from_error(Code::Internal, &error))
    }

    /// The swarm has removed a network, and with its last container the cluster's goes, too.
    pub(super) async fn free_network(&self, id: &DockerId) {
        let begun = Instant::now();
        while let Some(vni) = self.known.network(id) {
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
                Err(_) if begun.elapsed() < ENDING => tokio::time::sleep(SOON * 50).await,
                Err(error) => {
                    tracing::warn!(network = %network.name, %error, "failed to remove a cluster network that was deleted from Docker Swarm");
                    break;
                }
            }
        }
        if let Err(error) = self.known.forget_network(id).await {
            tracing::warn!(%error, "failed to delete the stored record of a Docker Swarm network");
        }
    }

    /// The cluster's network that an engine means. It may not have its name yet.
    pub(super) async fn network(&self, id: &DockerId) -> Result<ClusterNetwork, ApiError> {
        let begun = Instant::now();
        loop {
            let networks = self.agent.cluster_networks()?;
            let known = self.known.network(id);
            let vni = match known.filter(|vni| networks.contains_key(vni)) {
                Some(vni) => Some(vni),
                None => match self.ask_for_network(id, &networks).await {
                    Err(error) if error.is_missing() => return Err(unknown(id)),
                    asked => asked.ok().flatten(),
                },
            };
            let found = vni.and_then(|vni| networks.get(&vni));
            if let Some(network) = found.filter(|network| !is_unnamed(network)) {
                return Ok(network.clone());
            }
            if begun.elapsed() > NAMED {
                return Err(unknown(id));
            }
            tokio::time::sleep(SOON).await;
        }
    }

    async fn ask_for_network(
        &self,
        id: &DockerId,
        networks: &BTreeMap<Vni, ClusterNetwork>,
    ) -> Result<Option<Vni>, EngineError> {
        let known = self.engine.network(id).await?;
        let mut all = networks.values();
        let found = all.find(|network| is_same(&known, network));
        if let Some(found) = found {
            self.keep_network(id, found.vni).await;
        }
        Ok(found.map(|network| network.vni))
    }

    pub(super) async fn keep_network(&self, id: &DockerId, vni: Vni) {
        if let Err(error) = self.known.set_network(id, vni).await {
            tracing::warn!(%error, "failed to store a Docker network on disk; the record will be lost when the \
                 agent stops");
        }
    }
}
