//! What the identifiers of a container engine mean: the engine tells it once, and names them again after each restart of its
//! own or of the agent.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{FORMAT_VERSION, StateError, atomic_file, check_format};

/// In the directory that outlives a reboot, as the engine's networks do.
pub const NETWORKS_FILE: &str = "engine-networks.json";
/// There, too: the engine ends endpoints of before a reboot after it.
pub const ENDPOINTS_FILE: &str = "engine-endpoints.json";

const REMEDY: &str = "remove the file and restart the containers on overlay networks";
#[derive(Debug, Serialize, Deserialize)]
struct IdFile<T> {
    format: u32,
    known: BTreeMap<String, T>,
}

/// A network of the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDockerNetwork {
    /// Of which cluster it is: another has other networks with the same numbers.
    pub cluster: String,
    pub vni: Vni,
}

/// An endpoint of the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDockerEndpoint {
    pub cluster: String,
    /// The engine's identifier of its network.
    pub network: String,
    pub vni: Vni,
    /// Its name in the cluster.
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// Whether the engine starts the container by itself after its own start.
    #[serde(default)]
    pub restarts: bool,
}

/// What is in a file; nothing if there is none.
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
    use super::*;
    use crate::state::atomic_file::testing::Directory;

    #[test]
    fn ids_round_trip_and_newer_format_is_rejected() {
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
        };
        let known = BTreeMap::from([("0123".to_owned(), endpoint)]);
        write(&path, &known).unwrap();
        assert_eq!(read(&path).unwrap(), known);
        std::fs::write(&path, r#"{"format":2,"known":{}}"#).unwrap();
        let error = read::<StoredDockerEndpoint>(&path).unwrap_err().to_string();
        assert!(error.contains("later release"), "{error}");
    }
}
