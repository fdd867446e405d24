//! Persistent mapping from Docker's network and endpoint IDs to the overlay's networks and
//! endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

use overlay_ebpf::abi::Vni;
use overlay_storage::StateError;
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::{
    agent::DockerHandle,
    id_files::{self, StoredDockerEndpoint, StoredDockerNetwork},
    protocol::DockerId,
};

/// Maps Docker's IDs to cluster networks and local endpoints. Lookups ignore records from a cluster
/// that this host has left.
pub struct DockerIdStore {
    agent: Arc<DockerHandle>,
    networks: PersistentMap<StoredDockerNetwork>,
    endpoints: PersistentMap<StoredDockerEndpoint>,
    endpoint_locks: [tokio::sync::Mutex<()>; 64],
    /// Endpoints for which Docker has called `Leave`, until their next `Join` or their deletion.
    pub left_endpoints: Mutex<BTreeSet<DockerId>>,
    /// Endpoints whose container's network namespace the agent cannot use, with the error.
    pub unreachable_endpoints: Mutex<BTreeMap<DockerId, String>>,
    /// Endpoints whose container's image Docker fails to inspect, with the time of the first failure.
    pub image_failures: Mutex<BTreeMap<DockerId, Instant>>,
    image_namespaces: PersistentMap<Option<String>>,
}

/// A map that is saved to a file. Each change is on disk when the call returns.
#[derive(Debug)]
struct PersistentMap<T> {
    path: PathBuf,
    entries: Mutex<Entries<T>>,
    /// Version of the entries that is on disk. The lock is held while the file is written, and one
    /// write covers all changes that were waiting for the lock.
    written_version: tokio::sync::Mutex<u64>,
}

#[derive(Debug)]
struct Entries<T> {
    by_id: BTreeMap<String, T>,
    version: u64,
}

impl<T> PersistentMap<T>
where
    T: Clone + PartialEq + Serialize + DeserializeOwned + Send + 'static,
{
    fn load(path: PathBuf) -> Self {
        // Continue with an empty map. Docker's calls for the lost IDs then fail with an error
        // message, and the affected containers can be restarted.
        let by_id = id_files::read(&path).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read the stored records of Docker networks or endpoints");
            BTreeMap::new()
        });
        Self {
            path,
            entries: Mutex::new(Entries { by_id, version: 0 }),
            written_version: tokio::sync::Mutex::new(0),
        }
    }

    fn get(&self, id: &DockerId) -> Option<T> {
        self.entries.lock().by_id.get(id.as_str()).cloned()
    }

    async fn set(&self, id: &DockerId, entry: Option<T>) -> Result<(), StateError> {
        let changed = {
            let mut entries = self.entries.lock();
            // An unchanged entry still needs a write if the previous write has failed.
            if entries.by_id.get(id.as_str()) != entry.as_ref() {
                match entry {
                    Some(entry) => entries.by_id.insert(id.as_str().to_owned(), entry),
                    None => entries.by_id.remove(id.as_str()),
                };
                entries.version += 1;
            }
            entries.version
        };
        self.write(changed).await
    }

    /// Removes the entries with these keys in one write.
    async fn remove_all(&self, keys: &BTreeSet<String>) -> Result<(), StateError> {
        let changed = {
            let mut entries = self.entries.lock();
            if !keys.is_empty() {
                entries.by_id.retain(|key, _| !keys.contains(key));
                entries.version += 1;
            }
            entries.version
        };
        self.write(changed).await
    }

    /// Writes the entries, unless the file already has the version `changed` or a later one.
    async fn write(&self, changed: u64) -> Result<(), StateError> {
        let mut written = self.written_version.lock().await;
        if *written >= changed {
            return Ok(());
        }
        let (by_id, version) = {
            let entries = self.entries.lock();
            (entries.by_id.clone(), entries.version)
        };
        let path = self.path.clone();
        let write = tokio::task::spawn_blocking(move || id_files::write(&path, &by_id));
        let result = write.await;
        result.map_err(|error| StateError::Aborted(error.into()))??;
        *written = version;
        Ok(())
    }

    fn all(&self) -> Vec<(DockerId, T)> {
        let entries = self.entries.lock();
        let by_id = entries.by_id.iter();
        by_id
            .filter_map(|(id, entry)| Some((DockerId::try_from(id.clone()).ok()?, entry.clone())))
            .collect()
    }
}

impl DockerIdStore {
    pub fn load(agent: &Arc<DockerHandle>) -> Self {
        let state = &agent.directories().state;
        Self {
            networks: PersistentMap::load(state.join(id_files::NETWORKS_FILE)),
            endpoints: PersistentMap::load(state.join(id_files::ENDPOINTS_FILE)),
            endpoint_locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            left_endpoints: Mutex::default(),
            unreachable_endpoints: Mutex::default(),
            image_failures: Mutex::default(),
            image_namespaces: PersistentMap::load(state.join(id_files::IMAGES_FILE)),
            agent: agent.clone(),
        }
    }

    /// Returns whether the agent has seen an image that defines this policy namespace.
    pub fn is_image_namespace(&self, namespace: &str) -> bool {
        let entries = self.image_namespaces.entries.lock();
        entries.by_id.values().flatten().any(|it| it == namespace)
    }

    /// Returns whether `image` defines this policy namespace, or `None` if the image is unknown.
    pub fn image_defines(&self, image: &str, namespace: &str) -> Option<bool> {
        let defined = self.image_namespaces.get(&image_id(image)?)?;
        Some(defined.as_deref() == Some(namespace))
    }

    /// Records the policy namespace that `image` defines, or that it defines none.
    pub async fn set_image_namespace(
        &self,
        image: &str,
        namespace: Option<String>,
    ) -> Result<(), StateError> {
        match image_id(image) {
            Some(id) => self.image_namespaces.set(&id, Some(namespace)).await,
            None => Ok(()),
        }
    }

    /// Returns the IDs of the images that have a record, without the prefix `sha256:`.
    pub fn recorded_images(&self) -> BTreeSet<String> {
        let entries = self.image_namespaces.entries.lock();
        entries.by_id.keys().cloned().collect()
    }

    /// Removes the records of `images`. The last record of each namespace stays, so that
    /// [`Self::is_image_namespace`] gives the same results.
    pub async fn remove_images(&self, mut images: BTreeSet<String>) -> Result<(), StateError> {
        let records = self.image_namespaces.entries.lock().by_id.clone();
        let kept = records.iter().filter(|(id, _)| !images.contains(*id));
        let mut namespaces = BTreeSet::from_iter(kept.filter_map(|(_, it)| it.as_deref()));
        images.retain(|id| match records.get(id) {
            Some(Some(namespace)) => !namespaces.insert(namespace.as_str()),
            _ => true,
        });
        self.image_namespaces.remove_all(&images).await
    }

    /// Returns the lock to hold while an endpoint is created, renamed or removed. The locks are
    /// striped, so several endpoints can share one.
    pub fn endpoint_lock(&self, id: &DockerId) -> &tokio::sync::Mutex<()> {
        let sum = id.as_str().bytes().fold(0, u8::wrapping_add);
        &self.endpoint_locks[usize::from(sum) % self.endpoint_locks.len()]
    }

    fn is_current_cluster(&self, cluster: &str) -> bool {
        self.agent.cluster_id().as_deref() == Some(cluster)
    }

    pub fn network(&self, id: &DockerId) -> Option<Vni> {
        let stored = self.networks.get(id)?;
        self.is_current_cluster(&stored.cluster)
            .then_some(stored.vni)
    }

    pub async fn set_network(&self, id: &DockerId, vni: Vni) -> Result<(), StateError> {
        let cluster = self.agent.cluster_id().unwrap_or_default();
        let stored = StoredDockerNetwork { cluster, vni };
        self.networks.set(id, Some(stored)).await
    }

    pub async fn remove_network(&self, id: &DockerId) -> Result<(), StateError> {
        self.networks.set(id, None).await
    }

    /// Returns the Docker networks that belong to the current cluster, with their VNIs.
    pub fn networks(&self) -> Vec<(DockerId, Vni)> {
        let mut all = self.networks.all();
        all.retain(|(_, network)| self.is_current_cluster(&network.cluster));
        all.into_iter()
            .map(|(id, network)| (id, network.vni))
            .collect()
    }

    /// Returns the Docker networks that belong to a cluster that this host has left.
    pub fn former_cluster_networks(&self) -> Vec<DockerId> {
        if !self.agent.is_membership_known() {
            return Vec::new();
        }
        let mut all = self.networks.all();
        all.retain(|(_, network)| !self.is_current_cluster(&network.cluster));
        all.into_iter().map(|(id, _)| id).collect()
    }

    pub fn endpoint(&self, id: &DockerId) -> Option<StoredDockerEndpoint> {
        let stored = self.endpoints.get(id)?;
        self.is_current_cluster(&stored.cluster).then_some(stored)
    }

    pub async fn set_endpoint(
        &self,
        id: &DockerId,
        endpoint: StoredDockerEndpoint,
    ) -> Result<(), StateError> {
        self.endpoints.set(id, Some(endpoint)).await
    }

    pub async fn remove_endpoint(&self, id: &DockerId) -> Result<(), StateError> {
        self.left_endpoints.lock().remove(id);
        self.image_failures.lock().remove(id);
        self.endpoints.set(id, None).await
    }

    /// Returns all stored Docker endpoints, including those from a cluster that this host has left.
    pub fn endpoints(&self) -> Vec<(DockerId, StoredDockerEndpoint)> {
        self.endpoints.all()
    }
}

fn image_id(image: &str) -> Option<DockerId> {
    DockerId::try_from(image.trim_start_matches("sha256:").to_owned()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn repeated_change_is_written_after_a_failed_write() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ids.json");
        let map = PersistentMap::<u32>::load(path.clone());
        let id = DockerId::try_from("a1".to_owned()).unwrap();
        // A file cannot replace a directory.
        std::fs::create_dir(&path).unwrap();
        assert!(map.set(&id, Some(7)).await.is_err());
        std::fs::remove_dir(&path).unwrap();
        map.set(&id, Some(7)).await.unwrap();
        assert_eq!(PersistentMap::<u32>::load(path).get(&id), Some(7));
    }
}
