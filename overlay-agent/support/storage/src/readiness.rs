//! Stores the readiness of this node's backends, so that a restarted agent publishes the same state
//! and the backends' drains stay valid. The file is in the run directory, like the endpoints.

use std::path::Path;

use overlay_service::readiness::{EndpointKey, EndpointReadiness};

use super::{StateError, atomic_file};

const FILE_NAME: &str = "readiness.json";

pub type StoredReadiness = Vec<(EndpointKey, EndpointReadiness)>;

/// Reads the readiness that a previous agent saved. A missing file has no entries.
pub fn read(run_dir: &Path) -> Result<StoredReadiness, StateError> {
    let remedy = "drain this node's drained backends again";
    Ok(atomic_file::read_json(&run_dir.join(FILE_NAME), remedy)?.unwrap_or_default())
}

pub fn write(run_dir: &Path, readiness: &StoredReadiness) -> Result<(), StateError> {
    atomic_file::replace_json(&run_dir.join(FILE_NAME), readiness)
}

pub fn remove(run_dir: &Path) -> Result<(), StateError> {
    atomic_file::remove(&run_dir.join(FILE_NAME))
}
