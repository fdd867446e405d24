//! Reads the counters that decide whether encrypted packets re-enter the IP stack through `lo`.

use std::path::Path;

use aya::maps::{Map, MapData, PerCpuArray};
use overlay_ebpf::abi::{LoopbackStats, map};

use super::{error::BpfError, pin_root::PinRoot, table::from_array};

/// Returns the entry of `loopback_stats` for each possible CPU.
pub fn loopback_stats(root: &Path) -> Result<Vec<LoopbackStats>, BpfError> {
    let name = map::LOOPBACK_STATS;
    let array: PerCpuArray<MapData, [u8; size_of::<LoopbackStats>()]> =
        Map::from_map_data(PinRoot::new(root).open_map(name)?)
            .and_then(PerCpuArray::try_from)
            .map_err(BpfError::map("open", name))?;
    let values = array.get(&0, 0).map_err(BpfError::map("read", name))?;
    let values = values.iter().map(|it| from_array(name, "value", &[], it));
    values.collect()
}
