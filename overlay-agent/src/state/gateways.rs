//! Keeps what was set for gateways and cannot be read back cheaply. The files end with a reboot, as that does.

use std::path::Path;

use overlay_core::dataplane::objects::GatewayTable;
use serde::{Deserialize, Serialize};

use super::{StateError, atomic_file};

const TABLE: &str = "gateway-table.json";
const ROUTES: &str = "unreachable-routes";

#[derive(Debug, Serialize, Deserialize)]
pub struct SetTable {
    pub table: GatewayTable,
    /// Of what nft listed afterwards.
    pub digest: [u8; 32],
}

/// `None` if the file is missing or damaged: the table is then set anew.
pub fn table(run_dir: &Path) -> Option<SetTable> {
    atomic_file::read_json(&run_dir.join(TABLE), "")
        .ok()
        .flatten()
}

pub fn keep_table(run_dir: &Path, set: Option<&SetTable>) -> Result<(), StateError> {
    match set {
        Some(set) => atomic_file::replace_json(&run_dir.join(TABLE), set),
        None => atomic_file::remove(&run_dir.join(TABLE)),
    }
}

/// Whether the host may have routes of ours.
pub fn has_routes(run_dir: &Path) -> bool {
    run_dir.join(ROUTES).exists()
}

pub fn keep_has_routes(run_dir: &Path, has: bool) -> Result<(), StateError> {
    match has {
        true => atomic_file::replace(&run_dir.join(ROUTES), b""),
        false => atomic_file::remove(&run_dir.join(ROUTES)),
    }
}
