//! The maps for steering ESP across CPUs. `processors` is the CPU map to which XDP redirects ESP
//! packets, and `decrypted` counts the decrypted packets per CPU.

use std::{fmt, path::Path};

use aya::maps::{CpuMap, Map, MapData, PerCpuArray, xdp::XdpMapError};
use overlay_ebpf::abi::{PacketCount, map};
use rustix::thread::{CpuSet, sched_getaffinity};

use super::{error::BpfError, pin_root::PinRoot, table::from_array};

/// Maximum number of packets queued for one CPU. It must not exceed the replay window, because
/// newer packets overtake the queued ones when steering stops.
const CPU_QUEUE_SIZE: u32 = 1024;
const PACKET_COUNT_SIZE: usize = size_of::<PacketCount>();

/// The `processors` and `decrypted` maps. Holds `None` for a data plane of release 0.3, which lacks
/// them but must still open so that the agent can take it over.
pub struct CpuMaps(Option<OpenCpuMaps>);

struct OpenCpuMaps {
    cpu_map: CpuMap<MapData>,
    decrypted: PerCpuArray<MapData, [u8; PACKET_COUNT_SIZE]>,
}

impl fmt::Debug for CpuMaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CpuMaps").finish_non_exhaustive()
    }
}

impl CpuMaps {
    pub(super) fn open(pins: &PinRoot) -> Result<Self, BpfError> {
        if !(pins.has_map(map::PROCESSORS) && pins.has_map(map::DECRYPTED)) {
            return Ok(Self(None));
        }
        let cpu_map = Map::from_map_data(pins.open_map(map::PROCESSORS)?)
            .and_then(CpuMap::try_from)
            .map_err(BpfError::map("open", map::PROCESSORS))?;
        let decrypted = Map::from_map_data(pins.open_map(map::DECRYPTED)?)
            .and_then(PerCpuArray::try_from)
            .map_err(BpfError::map("open", map::DECRYPTED))?;
        Ok(Self(Some(OpenCpuMaps { cpu_map, decrypted })))
    }

    /// Enables the first `count` CPUs as XDP redirect targets. CPUs outside this process's affinity
    /// mask are skipped, which excludes offline and isolated CPUs. A packet steered to a skipped
    /// CPU is processed on the CPU that received it.
    pub fn enable_cpus(&mut self, count: u16) -> Result<(), BpfError> {
        let Some(OpenCpuMaps { cpu_map, .. }) = &mut self.0 else {
            return Ok(());
        };
        let allowed = sched_getaffinity(None).unwrap_or_default();
        let indices = 0..usize::from(count).min(CpuSet::MAX_CPU);
        for index in indices.filter(|index| allowed.is_set(*index)) {
            let index = index as u32;
            // The only other `XdpMapError` concerns a chained program, and none is passed.
            if cpu_map.get(index, 0).is_err()
                && let Err(XdpMapError::MapError(error)) =
                    cpu_map.set(index, CPU_QUEUE_SIZE, None, 0)
            {
                return Err(BpfError::map("write to", map::PROCESSORS)(error));
            }
        }
        Ok(())
    }

    /// Returns the packets and bytes that IPsec has decrypted on each CPU since the data plane was
    /// loaded.
    pub fn decrypted_per_cpu(&self) -> Result<Vec<PacketCount>, BpfError> {
        let Some(OpenCpuMaps { decrypted, .. }) = &self.0 else {
            return Ok(Vec::new());
        };
        let counts = decrypted
            .get(&0, 0)
            .map_err(BpfError::map("read", map::DECRYPTED))?;
        counts
            .iter()
            .map(|count| from_array(map::DECRYPTED, "value", &[], count))
            .collect()
    }
}

/// Returns the bytes that all CPUs have decrypted since the data plane at `root` was loaded.
pub fn decrypted_bytes(root: &Path) -> Result<u64, BpfError> {
    let counts = CpuMaps::open(&PinRoot::new(root))?.decrypted_per_cpu()?;
    Ok(counts.iter().map(|it| it.bytes).sum())
}
