//! Stores the host's [`ExitRouting`], so that it can be restored at boot without the agent.

use std::path::Path;

use overlay_dataplane::objects::ExitRouting;

use super::{StateError, atomic_file};

const FILE_NAME: &str = "exit-routing.json";

pub fn read(state_dir: &Path) -> Result<Option<ExitRouting>, StateError> {
    let remedy = "the agent replaces the file when it starts";
    atomic_file::read_json(&state_dir.join(FILE_NAME), remedy)
}

/// Replaces the file, or removes it if `exit` is `None`.
pub fn write(state_dir: &Path, exit: Option<&ExitRouting>) -> Result<(), StateError> {
    match exit {
        Some(exit) => atomic_file::replace_json(&state_dir.join(FILE_NAME), exit),
        None => atomic_file::remove(&state_dir.join(FILE_NAME)),
    }
}
