//! Reads how much each CPU has decrypted per sender and SA lane.

use std::path::Path;

use aya::maps::{Map, MapData, PerCpuArray};
use overlay_ebpf::abi::{LaneStats, map};

use super::{error::BpfError, pin_root::PinRoot, table::from_array};

/// Returns each entry of `lane_stats`, with one value per possible CPU.
pub fn lane_stats(root: &Path) -> Result<Vec<Vec<LaneStats>>, BpfError> {
    let name = map::LANE_STATS;
    let array: PerCpuArray<MapData, [u8; size_of::<LaneStats>()]> =
        Map::from_map_data(PinRoot::new(root).open_map(name)?)
            .and_then(PerCpuArray::try_from)
            .map_err(BpfError::map("open", name))?;
    let entries = array.iter().map(|values| {
        let values = values.map_err(BpfError::map("read", name))?;
        let values = values.iter().map(|it| from_array(name, "value", &[], it));
        values.collect()
    });
    entries.collect()
}
