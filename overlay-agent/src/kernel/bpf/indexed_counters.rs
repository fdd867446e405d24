//! Assigns the entries of the `peer_counters` map to peers, and reads them.

use std::{io, os::fd::AsFd as _};

use aya::maps::{IterableMap as _, Map, MapData, MapError, PerCpuArray, PerCpuValues};
use overlay_ebpf::abi::{IndexedPeerStats, map};

use super::{
    counters::possible_cpus,
    error::BpfError,
    pin_root::PinRoot,
    table::{for_each_entry, to_array},
};

const ENTRY_SIZE: usize = size_of::<IndexedPeerStats>();
/// The owner of an entry that is not assigned. No node has this index.
const FREE: u32 = 0;

/// The `peer_counters` map. An entry belongs to the first peer that asks for it, until that peer is
/// deleted. Counts never move between maps, so a reader sees each frame exactly once.
pub(super) struct IndexedCounters(PerCpuArray<MapData, [u8; ENTRY_SIZE]>);

impl std::fmt::Debug for IndexedCounters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IndexedCounters").finish_non_exhaustive()
    }
}

impl IndexedCounters {
    /// Opens the map. Returns `None` if it is not pinned.
    pub(super) fn open(pins: &PinRoot) -> Result<Option<Self>, BpfError> {
        if !pins.map_path(map::PEER_COUNTERS).exists() {
            return Ok(None);
        }
        Map::from_map_data(pins.open_map(map::PEER_COUNTERS)?)
            .and_then(PerCpuArray::try_from)
            .map(|array| Some(Self(array)))
            .map_err(|source| map_error("open", source))
    }

    /// Assigns the peer's entry to it, unless the entry already has an owner.
    pub(super) fn assign(&mut self, peer: u32) -> Result<(), BpfError> {
        self.replace_owner(IndexedPeerStats::index(peer), FREE, peer)
    }

    /// Frees the peer's entry, unless another peer owns it.
    pub(super) fn release(&mut self, peer: u32) -> Result<(), BpfError> {
        self.replace_owner(IndexedPeerStats::index(peer), peer, FREE)
    }

    /// Calls `visit` with each CPU's value of each assigned entry.
    pub(super) fn for_each(
        &self,
        mut visit: impl FnMut(&IndexedPeerStats),
    ) -> Result<(), BpfError> {
        let failed = |source: io::Error| map_error("read", source.into());
        let visit_entry = |_: &[u8; 4], values: &[[u8; ENTRY_SIZE]]| {
            let values = values.iter().map(decode);
            for value in values.take_while(|value| value.peer != FREE) {
                visit(&value);
            }
            Ok(())
        };
        let fd = self.0.map().fd().as_fd();
        for_each_entry(fd, possible_cpus()?, failed, visit_entry)
    }

    /// If `current` owns the entry, resets its counters and makes `peer` the owner.
    fn replace_owner(&mut self, index: u32, current: u32, peer: u32) -> Result<(), BpfError> {
        let values = (self.0.get(&index, 0)).map_err(|source| map_error("read", source))?;
        if values.iter().any(|value| decode(value).peer != current) {
            return Ok(());
        }
        let empty: [u8; ENTRY_SIZE] = to_array(&IndexedPeerStats {
            peer,
            ..IndexedPeerStats::default()
        });
        let values = PerCpuValues::try_from(vec![empty; values.len()])
            .map_err(|source| map_error("prepare a value for", source.into()))?;
        (self.0.set(index, values, 0)).map_err(|source| map_error("write to", source))
    }
}

fn decode(value: &[u8; ENTRY_SIZE]) -> IndexedPeerStats {
    bytemuck::pod_read_unaligned(value)
}

fn map_error(attempt: &'static str, source: MapError) -> BpfError {
    BpfError::Map {
        attempt,
        map: map::PEER_COUNTERS,
        source,
    }
}
