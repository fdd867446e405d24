//! Records that Kubernetes had no NetworkPolicies when the agent last read them. The file is empty.
//!
//! A restarted agent that restores no policy uses this file to tell "none" from "unknown".

use std::path::Path;

use super::{StateError, atomic_file};

const FILE_NAME: &str = "no-network-policies";

pub fn is_set(run_dir: &Path) -> bool {
    run_dir.join(FILE_NAME).exists()
}

pub fn set(run_dir: &Path, has_none: bool) -> Result<(), StateError> {
    atomic_file::set_marker(&run_dir.join(FILE_NAME), has_none)
}
