//! Stores the subnets of the host's [`SubnetFilter`], so that it can be restored at boot without the
//! agent.

use std::path::Path;

use overlay_dataplane::objects::SubnetFilter;

use super::{StateError, atomic_file};

const FILE_NAME: &str = "filtered-subnets.json";

pub fn read(state_dir: &Path) -> Result<Option<SubnetFilter>, StateError> {
    let remedy = "the agent replaces the file when it starts";
    let subnets = atomic_file::read_json(&state_dir.join(FILE_NAME), remedy)?;
    Ok(subnets.map(|subnets| SubnetFilter {
        subnets,
        ..SubnetFilter::default()
    }))
}

/// Replaces the file, or removes it if `filter` is `None`.
pub fn write(state_dir: &Path, filter: Option<&SubnetFilter>) -> Result<(), StateError> {
    match filter {
        Some(filter) => atomic_file::replace_json(&state_dir.join(FILE_NAME), &filter.subnets),
        None => atomic_file::remove(&state_dir.join(FILE_NAME)),
    }
}
