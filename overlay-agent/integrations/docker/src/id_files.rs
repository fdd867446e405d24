//! Stores the mapping from Docker's network and endpoint IDs to overlay networks and endpoints.
//!
//! The Docker daemon sends the details only on creation. Later requests contain just the ID, even
//! after the daemon or the agent has restarted.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use overlay_ebpf::abi::Vni;
use overlay_storage::{FORMAT_VERSION, StateError, atomic_file, check_format};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The file for Docker's networks. It is in the state directory, because Docker networks survive a
/// reboot.
pub const NETWORKS_FILE: &str = "engine-networks.json";
/// The file for Docker's endpoints. It must also survive a reboot, because Docker deletes old
/// endpoints only after the reboot.
pub const ENDPOINTS_FILE: &str = "engine-endpoints.json";
/// The file for the policy namespace that each image defines, or `null` if it defines none.
pub const IMAGES_FILE: &str = "engine-images.json";

const REMEDY: &str = "remove the file and restart the containers on overlay networks";
#[derive(Debug, Serialize, Deserialize)]
struct IdFile<T> {
    format: u32,
    known: BTreeMap<String, T>,
}

/// The overlay network that a Docker network ID refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDockerNetwork {
    /// The cluster that the network belongs to. Another cluster may use the same VNI for a
    /// different network.
    pub cluster: String,
    pub vni: Vni,
}

/// The overlay endpoint that a Docker endpoint ID refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDockerEndpoint {
    pub cluster: String,
    /// Docker's ID for the endpoint's network.
    pub network: String,
    pub vni: Vni,
    /// The endpoint's name in the cluster.
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// Whether the Docker daemon restarts the container automatically when the daemon starts.
    #[serde(default)]
    pub restarts: bool,
    /// Set if the agent could not determine whether the container's namespace label is from its image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace_guess: Option<NamespaceGuess>,
}

/// The treatment of a namespace label of unknown origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NamespaceGuess {
    Used,
    Ignored,
}

/// Reads the entries of an ID file, keyed by Docker ID. A missing file has no entries.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<BTreeMap<String, T>, StateError> {
    let Some(IdFile { format, known }) = atomic_file::read_json(path, REMEDY)? else {
        return Ok(BTreeMap::new());
    };
    check_format(path, format, REMEDY)?;
    Ok(known)
}

pub fn write<T: Serialize + Clone>(
    path: &Path,
    known: &BTreeMap<String, T>,
) -> Result<(), StateError> {
    let file = IdFile {
        format: FORMAT_VERSION,
        known: known.clone(),
    };
    atomic_file::replace_json(path, &file)
}

#[cfg(test)]
mod tests {
    use overlay_storage::atomic_file::testing::Directory;

    use super::*;

    #[test]
    fn stored_docker_ids_round_trip_and_newer_format_is_rejected() {
        let directory = Directory::new();
        let path = directory.path().join(ENDPOINTS_FILE);
        assert_eq!(
            read::<StoredDockerEndpoint>(&path).unwrap(),
            BTreeMap::new()
        );
        let endpoint = StoredDockerEndpoint {
            cluster: "c1".into(),
            network: "4567".into(),
            vni: Vni::new(4096).unwrap(),
            name: "web".into(),
            addresses: vec![[10, 0, 9, 2].into()],
            restarts: true,
            namespace_guess: Some(NamespaceGuess::Used),
        };
        let known = BTreeMap::from([("0123".to_owned(), endpoint)]);
        write(&path, &known).unwrap();
        assert_eq!(read(&path).unwrap(), known);
        std::fs::write(&path, r#"{"format":2,"known":{}}"#).unwrap();
        let error = read::<StoredDockerEndpoint>(&path).unwrap_err().to_string();
        assert!(error.contains("later release"), "{error}");
    }
}
