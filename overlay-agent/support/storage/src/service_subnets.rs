//! Stores the Kubernetes Service CIDRs, because pods can start after a reboot before the API server
//! responds.

use std::path::Path;

use overlay_dataplane::routing::ClusterIpRules;

use super::{StateError, atomic_file};

const FILE_NAME: &str = "service-subnets.json";

pub fn read(state_dir: &Path) -> Result<Option<ClusterIpRules>, StateError> {
    let remedy = "the agent replaces the file when the API server responds";
    atomic_file::read_json(&state_dir.join(FILE_NAME), remedy)
}

/// Replaces the file if its content differs.
pub fn write(state_dir: &Path, rules: &ClusterIpRules) -> Result<(), StateError> {
    match read(state_dir) {
        Ok(Some(stored)) if stored == *rules => Ok(()),
        _ => atomic_file::replace_json(&state_dir.join(FILE_NAME), rules),
    }
}

pub fn remove(state_dir: &Path) -> Result<(), StateError> {
    atomic_file::remove(&state_dir.join(FILE_NAME))
}
