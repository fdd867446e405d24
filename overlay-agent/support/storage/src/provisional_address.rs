//! Records that the agent chose the advertised address, because its Kubernetes Node had none. The
//! file is empty.

use std::path::Path;

use super::{StateError, atomic_file};

const FILE_NAME: &str = "provisional-address";

pub fn is_set(state_dir: &Path) -> bool {
    state_dir.join(FILE_NAME).exists()
}

pub fn set(state_dir: &Path, is_provisional: bool) -> Result<(), StateError> {
    atomic_file::set_marker(&state_dir.join(FILE_NAME), is_provisional)
}
