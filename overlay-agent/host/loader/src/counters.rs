//! Reads the per-CPU drop and peer counters, and sums them over all CPUs.

use std::{collections::BTreeMap, io, os::fd::AsFd as _, path::Path};

use aya::maps::{IterableMap as _, Map, MapData, MapError, PerCpuHashMap, PerCpuValues};
use overlay_ebpf::abi::{CounterKey, Direction, DropReason, PacketCount, PeerKey, PeerStats, map};

use super::{
    error::BpfError,
    pin_root::PinRoot,
    table::{errno, for_each_entry, from_array, to_array},
};

const PEER_KEY_SIZE: usize = size_of::<PeerKey>();
const PEER_STATS_SIZE: usize = size_of::<PeerStats>();
const COUNTER_KEY_SIZE: usize = size_of::<CounterKey>();
const PACKET_COUNT_SIZE: usize = size_of::<PacketCount>();

/// The `drops` map: packets and bytes dropped since the data plane was loaded.
#[derive(Debug)]
pub(super) struct DropCounters {
    data: PerCpu<COUNTER_KEY_SIZE, PACKET_COUNT_SIZE>,
}

impl DropCounters {
    pub(super) fn open(pins: &PinRoot) -> Result<Self, BpfError> {
        PerCpu::open(pins, map::DROPS).map(|data| Self { data })
    }

    pub(super) fn read(&self) -> Result<BTreeMap<(DropReason, Direction), PacketCount>, BpfError> {
        let mut drops = BTreeMap::new();
        self.data.for_each(|key, values| {
            let counter: CounterKey = from_array(map::DROPS, "key", key, key)?;
            let mut sum = PacketCount::default();
            for value in values {
                let count: PacketCount = from_array(map::DROPS, "value", key, value)?;
                sum.packets += count.packets;
                sum.bytes += count.bytes;
            }
            drops.insert((counter.reason, counter.direction), sum);
            Ok(())
        })?;
        Ok(drops)
    }
}

/// Returns the drops of the data plane pinned at `root`. Unlike [`super::PinnedBpf::drops`], this
/// opens only one map.
pub fn drops(root: &Path) -> Result<BTreeMap<(DropReason, Direction), PacketCount>, BpfError> {
    DropCounters::open(&PinRoot::new(root))?.read()
}

/// Returns the frames and bytes exchanged with each peer of the data plane pinned at `root`. Unlike
/// [`super::PinnedBpf::peer_stats`], this opens only one map.
pub fn peer_stats(root: &Path) -> Result<BTreeMap<PeerKey, PeerStats>, BpfError> {
    PeerCounters::open(&PinRoot::new(root))?.read()
}

/// Like [`peer_stats`], but reads only the counters of `peers`. Unknown peers are omitted.
pub fn stats_of_peers(
    root: &Path,
    peers: &[PeerKey],
) -> Result<BTreeMap<PeerKey, PeerStats>, BpfError> {
    let data = PeerCounters::open(&PinRoot::new(root))?.data;
    let mut stats = BTreeMap::new();
    for peer in peers {
        let key: [u8; PEER_KEY_SIZE] = to_array(peer);
        match data.map.get(&key, 0) {
            Ok(values) => {
                stats.insert(*peer, sum_peer_stats(&key, &values)?);
            }
            Err(MapError::KeyNotFound) => {}
            Err(source) => return Err(BpfError::map("read", data.name)(source)),
        }
    }
    Ok(stats)
}

fn sum_peer_stats(key: &[u8], values: &[[u8; PEER_STATS_SIZE]]) -> Result<PeerStats, BpfError> {
    let mut sum = PeerStats::default();
    for value in values {
        let stats: PeerStats = from_array(map::PEER_STATS, "value", key, value)?;
        sum.tx_packets += stats.tx_packets;
        sum.tx_bytes += stats.tx_bytes;
        sum.rx_packets += stats.rx_packets;
        sum.rx_bytes += stats.rx_bytes;
    }
    Ok(sum)
}

/// The `peer_stats` map: frames and bytes exchanged with each peer.
#[derive(Debug)]
pub(super) struct PeerCounters {
    data: PerCpu<PEER_KEY_SIZE, PEER_STATS_SIZE>,
}

impl PeerCounters {
    pub(super) fn open(pins: &PinRoot) -> Result<Self, BpfError> {
        PerCpu::open(pins, map::PEER_STATS).map(|data| Self { data })
    }

    pub(super) fn read(&self) -> Result<BTreeMap<PeerKey, PeerStats>, BpfError> {
        let mut peers = Vec::new();
        self.data.for_each(|key, values| {
            let peer: PeerKey = from_array(map::PEER_STATS, "key", key, key)?;
            peers.push((peer, sum_peer_stats(key, values)?));
            Ok(())
        })?;
        Ok(peers.into_iter().collect())
    }

    /// Creates zeroed counters for a peer. Existing counters are left unchanged.
    pub(super) fn create(&mut self, key: &PeerKey) -> Result<(), BpfError> {
        self.data.create(to_array(key), "peers")
    }

    pub(super) fn delete(&mut self, key: &PeerKey) -> Result<(), BpfError> {
        self.data.delete(&to_array(key))
    }
}

pub(super) fn possible_cpus() -> Result<usize, BpfError> {
    aya::util::nr_cpus()
        .map(|count| count.get() as usize)
        .map_err(|(path, error)| BpfError::io("read the number of CPUs from", path)(error))
}

/// A per-CPU hash map with keys of `KS` bytes and values of `VS` bytes.
struct PerCpu<const KS: usize, const VS: usize> {
    name: &'static str,
    capacity: u32,
    map: PerCpuHashMap<MapData, [u8; KS], [u8; VS]>,
}

impl<const KS: usize, const VS: usize> std::fmt::Debug for PerCpu<KS, VS> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PerCpu").field("name", &self.name).finish()
    }
}

impl<const KS: usize, const VS: usize> PerCpu<KS, VS> {
    fn open(pins: &PinRoot, name: &'static str) -> Result<Self, BpfError> {
        let failed = BpfError::map("open", name);
        let data = pins.open_map(name)?;
        let capacity = data.info().map_err(failed)?.max_entries();
        let map = Map::from_map_data(data)
            .and_then(PerCpuHashMap::try_from)
            .map_err(failed)?;
        Ok(Self {
            name,
            capacity,
            map,
        })
    }

    fn for_each(
        &self,
        visit: impl FnMut(&[u8; KS], &[[u8; VS]]) -> Result<(), BpfError>,
    ) -> Result<(), BpfError> {
        let failed = |source: io::Error| BpfError::map("read", self.name)(source.into());
        for_each_entry(self.map.map().fd().as_fd(), possible_cpus()?, failed, visit)
    }

    fn create(&mut self, key: [u8; KS], setting: &'static str) -> Result<(), BpfError> {
        /// Update flag that leaves an existing entry unchanged (include/uapi/linux/bpf.h).
        const BPF_NOEXIST: u64 = 1;
        let zero = PerCpuValues::try_from(vec![[0; VS]; possible_cpus()?])
            .map_err(|source| BpfError::map("prepare a value for", self.name)(source.into()))?;
        let result = self.map.insert(&key, zero, BPF_NOEXIST);
        match errno(&result) {
            Some(libc::EEXIST) => Ok(()),
            Some(libc::E2BIG) => Err(BpfError::MapFull {
                map: self.name,
                capacity: self.capacity,
                setting: Some(setting),
            }),
            _ => result.map_err(BpfError::map("write to", self.name)),
        }
    }

    fn delete(&mut self, key: &[u8; KS]) -> Result<(), BpfError> {
        let result = self.map.remove(key);
        match errno(&result) {
            Some(libc::ENOENT) => Ok(()),
            _ => result.map_err(BpfError::map("delete from", self.name)),
        }
    }
}
