//! What the engine's identifiers mean, in memory and on disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use overlay_ebpf::abi::Vni;
use serde::{Serialize, de::DeserializeOwned};

use super::protocol::DockerId;
use crate::{
    daemon::agent::DockerHandle,
    state::{
        StateError,
        engine::{self, KeptEndpoint, KeptNetwork},
    },
};

/// Networks and endpoints of the engine, by its identifiers. Those of a cluster that this host has left mean nothing.
pub struct Known {
    agent: Arc<DockerHandle>,
    networks: Kept<KeptNetwork>,
    endpoints: Kept<KeptEndpoint>,
    naming: [tokio::sync::Mutex<()>; 64],
    /// Endpoints between the engine's `Leave` and their next `Join` or their deletion.
    left: Mutex<BTreeSet<DockerId>>,
}

/// Entries that are on disk when a change returns.
#[derive(Debug)]
struct Kept<T> {
    path: PathBuf,
    entries: Mutex<Entries<T>>,
    /// The version on disk. Held while the file is written, once for all changes that wait.
    written: tokio::sync::Mutex<u64>,
}

#[derive(Debug)]
struct Entries<T> {
    known: BTreeMap<String, T>,
    version: u64,
}

impl<T> Kept<T>
where
    T: Clone + PartialEq + Serialize + DeserializeOwned + Send + 'static,
{
    fn read(path: PathBuf) -> Self {
        // Without them the engine's calls fail in words, and its containers can be started anew.
        let known = engine::read(&path).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read the stored records of Docker networks or endpoints");
            BTreeMap::new()
        });
        Self {
            path,
            entries: Mutex::new(Entries { known, version: 0 }),
            written: tokio::sync::Mutex::new(0),
        }
    }

    fn entries(&self) -> MutexGuard<'_, Entries<T>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, id: &DockerId) -> Option<T> {
        self.entries().known.get(id.as_str()).cloned()
    }

    async fn set(&self, id: &DockerId, entry: Option<T>) -> Result<(), StateError> {
        let changed = {
            let mut entries = self.entries();
            if entries.known.get(id.as_str()) == entry.as_ref() {
                return Ok(());
            }
            match entry {
                Some(entry) => entries.known.insert(id.as_str().to_owned(), entry),
                None => entries.known.remove(id.as_str()),
            };
            entries.version += 1;
            entries.version
        };
        let mut written = self.written.lock().await;
        if *written >= changed {
            return Ok(());
        }
        let (known, version) = {
            let entries = self.entries();
            (entries.known.clone(), entries.version)
        };
        let path = self.path.clone();
        let write = tokio::task::spawn_blocking(move || engine::write(&path, &known));
        match write.await {
            Ok(done) => done?,
            Err(error) => {
                tracing::error!(%error, "failed to store the records of Docker networks or endpoints")
            }
        }
        *written = version;
        Ok(())
    }

    fn all(&self) -> Vec<(DockerId, T)> {
        let entries = self.entries();
        let known = entries.known.iter();
        known
            .filter_map(|(id, entry)| Some((DockerId::try_from(id.clone()).ok()?, entry.clone())))
            .collect()
    }
}

impl Known {
    pub fn read(agent: &Arc<DockerHandle>) -> Self {
        let state = &agent.directories().state;
        Self {
            networks: Kept::read(state.join(engine::NETWORKS)),
            endpoints: Kept::read(state.join(engine::ENDPOINTS)),
            naming: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            left: Mutex::default(),
            agent: agent.clone(),
        }
    }

    /// Held while an endpoint gets another name, or ends.
    pub fn naming(&self, id: &DockerId) -> &tokio::sync::Mutex<()> {
        let sum = id.as_str().bytes().fold(0, u8::wrapping_add);
        &self.naming[usize::from(sum) % self.naming.len()]
    }

    /// The endpoints that have left their container. The agent must not touch their interfaces.
    pub fn left(&self) -> MutexGuard<'_, BTreeSet<DockerId>> {
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_current(&self, cluster: &str) -> bool {
        self.agent.cluster_id().as_deref() == Some(cluster)
    }

    pub fn network(&self, id: &DockerId) -> Option<Vni> {
        let kept = self.networks.get(id)?;
        self.is_current(&kept.cluster).then_some(kept.vni)
    }

    pub async fn set_network(&self, id: &DockerId, vni: Vni) -> Result<(), StateError> {
        let cluster = self.agent.cluster_id().unwrap_or_default();
        let kept = KeptNetwork { cluster, vni };
        self.networks.set(id, Some(kept)).await
    }

    pub async fn forget_network(&self, id: &DockerId) -> Result<(), StateError> {
        self.networks.set(id, None).await
    }

    /// Networks of the engine that are of this cluster.
    pub fn networks(&self) -> Vec<(DockerId, Vni)> {
        let mut all = self.networks.all();
        all.retain(|(_, network)| self.is_current(&network.cluster));
        all.into_iter()
            .map(|(id, network)| (id, network.vni))
            .collect()
    }

    /// Networks of a cluster that this host has left.
    pub fn networks_before(&self) -> Vec<DockerId> {
        if !self.agent.is_membership_known() {
            return Vec::new();
        }
        let mut all = self.networks.all();
        all.retain(|(_, network)| !self.is_current(&network.cluster));
        all.into_iter().map(|(id, _)| id).collect()
    }

    pub fn endpoint(&self, id: &DockerId) -> Option<KeptEndpoint> {
        let kept = self.endpoints.get(id)?;
        self.is_current(&kept.cluster).then_some(kept)
    }

    pub async fn set_endpoint(
        &self,
        id: &DockerId,
        endpoint: KeptEndpoint,
    ) -> Result<(), StateError> {
        self.endpoints.set(id, Some(endpoint)).await
    }

    pub async fn forget_endpoint(&self, id: &DockerId) -> Result<(), StateError> {
        self.left().remove(id);
        self.endpoints.set(id, None).await
    }

    /// All endpoints of the engine, also those of a cluster that this host has left.
    pub fn endpoints(&self) -> Vec<(DockerId, KeptEndpoint)> {
        self.endpoints.all()
    }
}
