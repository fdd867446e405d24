//! The maps `processors` and `decrypted`: where XDP may hand ESP, and what each processor has decrypted.

use std::fmt;

use aya::maps::{CpuMap, Map, MapData, PerCpuArray, xdp::XdpMapError};
use overlay_ebpf::abi::{PacketCount, map};
use rustix::thread::{CpuSet, sched_getaffinity};

use super::{error::BpfError, pin_root::PinRoot, single::map_error, table::from_array};

/// Packets that wait for a processor at the most: no more than the replay window, since others overtake them when
/// spreading ends.
const CPU_QUEUE_SIZE: u32 = 1024;
const PACKET_COUNT_SIZE: usize = size_of::<PacketCount>();

/// Both maps; `None` in a data plane of release 0.3, which must open to be taken over.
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
        if !(pins.map_path(map::PROCESSORS).exists() && pins.map_path(map::DECRYPTED).exists()) {
            return Ok(Self(None));
        }
        let cpu_map = Map::from_map_data(pins.open_map(map::PROCESSORS)?)
            .and_then(CpuMap::try_from)
            .map_err(map_error("open", map::PROCESSORS))?;
        let decrypted = Map::from_map_data(pins.open_map(map::DECRYPTED)?)
            .and_then(PerCpuArray::try_from)
            .map_err(map_error("open", map::DECRYPTED))?;
        Ok(Self(Some(OpenCpuMaps { cpu_map, decrypted })))
    }

    /// Lets XDP hand packets to those of the first `count` on which this process may run, and so to none that is off or
    /// isolated. Packets for others stay where they arrive.
    pub fn enable_cpus(&mut self, count: u16) -> Result<(), BpfError> {
        let Some(OpenCpuMaps { cpu_map, .. }) = &mut self.0 else {
            return Ok(());
        };
        let allowed = sched_getaffinity(None).unwrap_or_default();
        let indices = 0..usize::from(count).min(CpuSet::MAX_CPU);
        for index in indices.filter(|index| allowed.is_set(*index)) {
            let index = index as u32;
            // The only other error is of a program behind the queue, and there is none.
            if cpu_map.get(index, 0).is_err()
                && let Err(XdpMapError::MapError(error)) =
                    cpu_map.set(index, CPU_QUEUE_SIZE, None, 0)
            {
                return Err(map_error("write to", map::PROCESSORS)(error));
            }
        }
        Ok(())
    }

    /// What each processor has got from IPsec, since the data plane was loaded.
    pub fn decrypted_per_cpu(&self) -> Result<Vec<PacketCount>, BpfError> {
        let Some(OpenCpuMaps { decrypted, .. }) = &self.0 else {
            return Ok(Vec::new());
        };
        let counts = decrypted
            .get(&0, 0)
            .map_err(map_error("read", map::DECRYPTED))?;
        counts
            .iter()
            .map(|count| from_array(map::DECRYPTED, "value", &[], count))
            .collect()
    }
}
