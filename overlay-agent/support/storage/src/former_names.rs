//! Stores the DNS names that must not be forwarded after their endpoint has gone.

use std::{collections::BTreeMap, path::Path};

use overlay_primitives::time::Timestamp;

use super::{StateError, atomic_file};

const FILE_NAME: &str = "dns-names.json";

/// Each name with the time at which it went, or `None` if it still existed.
type Names = BTreeMap<String, Option<Timestamp>>;

pub fn read(state_dir: &Path) -> Result<Names, StateError> {
    let remedy = "the agent replaces the file when a name changes";
    atomic_file::read_json(&state_dir.join(FILE_NAME), remedy).map(Option::unwrap_or_default)
}

/// Replaces the file, or removes it if there are no names.
pub fn write(state_dir: &Path, names: &Names) -> Result<(), StateError> {
    match names.is_empty() {
        true => remove(state_dir),
        false => atomic_file::replace_json(&state_dir.join(FILE_NAME), names),
    }
}

pub fn remove(state_dir: &Path) -> Result<(), StateError> {
    atomic_file::remove(&state_dir.join(FILE_NAME))
}
