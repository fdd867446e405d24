//! Reads which services have refused a client of this node.

use std::{path::Path, time::Duration};

use overlay_ebpf::abi::{AddressKey, Connection, map};

use super::{
    error::BpfError,
    events::monotonic_now,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
};

/// Returns the service addresses that have refused a client within the last `period`. The result is
/// empty if no data plane with the map `refusals` is pinned at `root`.
pub fn recent_refusals(root: &Path, period: Duration) -> Result<Vec<AddressKey>, BpfError> {
    let pins = PinRoot::new(root);
    if !pins.has_map(map::REFUSALS) {
        return Ok(Vec::new());
    }
    let refusals: table!(AddressKey => u64) = open_table(&pins, map::REFUSALS)?;
    let start = Connection::tick(monotonic_now().saturating_sub(period).as_nanos() as u64);
    let mut ticks = refusals.read()?;
    ticks.retain(|_, tick| *tick != 0 && *tick >= start);
    Ok(ticks.into_keys().collect())
}
