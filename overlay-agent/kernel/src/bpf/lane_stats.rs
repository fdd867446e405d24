//! Reads how much each CPU has decrypted, in total and per sender and SA lane.

use std::path::Path;

use aya::maps::{Map, MapData, PerCpuArray};
use bytemuck::{CheckedBitPattern, NoUninit};
use overlay_ebpf::abi::{LaneStats, PacketCount, map};

use super::{error::BpfError, pin_root::PinRoot, table::from_array};

/// Returns the bytes that all CPUs have decrypted since the data plane was loaded.
pub fn decrypted_bytes(root: &Path) -> Result<u64, BpfError> {
    let counts = read::<PacketCount, { size_of::<PacketCount>() }>(root, map::DECRYPTED)?;
    Ok(counts.iter().flatten().map(|it| it.bytes).sum())
}

/// Returns each entry of `lane_stats`, with one value per possible CPU.
pub fn lane_stats(root: &Path) -> Result<Vec<Vec<LaneStats>>, BpfError> {
    read::<LaneStats, { size_of::<LaneStats>() }>(root, map::LANE_STATS)
}

fn read<V: NoUninit + CheckedBitPattern, const SIZE: usize>(
    root: &Path,
    name: &'static str,
) -> Result<Vec<Vec<V>>, BpfError> {
    let array: PerCpuArray<MapData, [u8; SIZE]> =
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
