//! Records gateway state that is expensive to read back from the kernel. The files are in the run
//! directory, so a reboot clears them along with that kernel state.

use std::path::Path;

use overlay_dataplane::objects::{GatewayTable, SubnetFilter};
use serde::{Deserialize, Serialize};

use super::{StateError, atomic_file};

const TABLE_FILE: &str = "gateway-table.json";
const FILTER_FILE: &str = "subnet-filter.json";
const ROUTES_MARKER_FILE: &str = "unreachable-routes";

/// The content of [`TABLE_FILE`].
#[derive(Debug, Serialize, Deserialize)]
struct TableRecord<T> {
    table: T,
}

/// Reads the last installed gateway table. Returns `None` if the file is missing or damaged, which
/// causes the table to be reinstalled.
pub fn read_table(run_dir: &Path) -> Option<GatewayTable> {
    let record: TableRecord<GatewayTable> =
        atomic_file::read_json(&run_dir.join(TABLE_FILE), "").ok()??;
    Some(record.table)
}

pub fn save_table(run_dir: &Path, table: Option<&GatewayTable>) -> Result<(), StateError> {
    let record = table.map(|table| TableRecord { table });
    save_or_remove(&run_dir.join(TABLE_FILE), record.as_ref())
}

/// Reads the last installed subnet filter, including the parts that a boot does not restore. Returns
/// `None` if the file is missing or damaged.
pub fn read_filter(run_dir: &Path) -> Option<SubnetFilter> {
    atomic_file::read_json(&run_dir.join(FILTER_FILE), "").ok()?
}

pub fn save_filter(run_dir: &Path, filter: Option<&SubnetFilter>) -> Result<(), StateError> {
    save_or_remove(&run_dir.join(FILTER_FILE), filter)
}

fn save_or_remove(path: &Path, record: Option<&impl Serialize>) -> Result<(), StateError> {
    match record {
        Some(record) => atomic_file::replace_json(path, record),
        None => atomic_file::remove(path),
    }
}

/// Returns whether the agent may have installed `unreachable` routes since the last boot.
pub fn has_routes(run_dir: &Path) -> bool {
    run_dir.join(ROUTES_MARKER_FILE).exists()
}

pub fn set_has_routes(run_dir: &Path, present: bool) -> Result<(), StateError> {
    match present {
        true => atomic_file::replace(&run_dir.join(ROUTES_MARKER_FILE), b""),
        false => atomic_file::remove(&run_dir.join(ROUTES_MARKER_FILE)),
    }
}
