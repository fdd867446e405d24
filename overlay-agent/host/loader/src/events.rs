//! Reads the ring buffers through which the BPF programs report dropped packets.

use std::{
    marker::PhantomData,
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    time::Duration,
};

use aya::maps::{Array, Map, MapData, RingBuf};
use bytemuck::CheckedBitPattern;
use overlay_ebpf::abi::{DropEvent, DroppedPacket, Vni, Watch, map};
use overlay_syscalls::readiness::watch_readable;
use rustix::time::{ClockId, clock_gettime};
use tokio::io::unix::AsyncFd;

use super::{error::BpfError, pin_root::PinRoot};

/// Reader of sampled drop events, which do not include the packet contents.
pub type DropEvents = RingBufReader<DropEvent>;

/// Reader of a BPF ring buffer. All readers share one read position, so each record reaches only
/// one reader.
pub struct RingBufReader<T> {
    ring: RingBuf<MapData>,
    /// A duplicate of the ring buffer's descriptor.
    readiness: AsyncFd<OwnedFd>,
    map: &'static str,
    _record: PhantomData<T>,
}

impl RingBufReader<DroppedPacket> {
    /// Opens the ring buffer with samples of dropped packets, in the data plane pinned at `root`.
    pub fn open_samples(root: &Path) -> Result<Self, BpfError> {
        Self::open_map(&PinRoot::new(root), map::SAMPLES)
    }

    /// Opens the ring buffer with every packet dropped in the network that [`enable_capture`]
    /// selected.
    pub fn open_captured(root: &Path) -> Result<Self, BpfError> {
        Self::open_map(&PinRoot::new(root), map::CAPTURED)
    }
}

impl<T: CheckedBitPattern> RingBufReader<T> {
    pub(super) fn open_map(pins: &PinRoot, map: &'static str) -> Result<Self, BpfError> {
        let ring = Map::from_map_data(pins.open_map(map)?)
            .and_then(RingBuf::try_from)
            .map_err(BpfError::map("open", map))?;
        let readiness = (ring.as_fd().try_clone_to_owned())
            .and_then(watch_readable)
            .map_err(|source| BpfError::map("wait for", map)(source.into()))?;
        Ok(Self {
            ring,
            readiness,
            map,
            _record: PhantomData,
        })
    }

    /// Returns the next record without waiting. An invalid record is also consumed, so the next
    /// call continues after it.
    pub fn try_next(&mut self) -> Option<Result<T, BpfError>> {
        let record = self.ring.next()?;
        let read = bytemuck::checked::try_pod_read_unaligned(&record);
        Some(read.map_err(|error| BpfError::InvalidEvent(error.to_string())))
    }

    /// Waits for the next record and returns it.
    pub async fn next(&mut self) -> Result<T, BpfError> {
        loop {
            if let Some(record) = self.try_next() {
                return record;
            }
            let mut ready = self
                .readiness
                .readable()
                .await
                .map_err(|source| BpfError::map("wait for", self.map)(source.into()))?;
            // Readiness is edge-triggered, so check the ring buffer again after clearing it.
            ready.clear_ready();
        }
    }
}

/// Instructs the BPF programs to capture every packet that they drop in network `vni`, until
/// `duration` has elapsed.
pub fn enable_capture(root: &Path, vni: Vni, duration: Duration) -> Result<(), BpfError> {
    let map = Map::from_map_data(PinRoot::new(root).open_map(map::WATCH)?);
    let mut watch: Array<_, [u8; size_of::<Watch>()]> = map
        .and_then(Array::try_from)
        .map_err(BpfError::map("open", map::WATCH))?;
    let value = Watch {
        until: u64::try_from((monotonic_now() + duration).as_nanos()).unwrap_or(u64::MAX),
        vni: vni.get(),
        reserved: [0; 4],
    };
    let value: [u8; size_of::<Watch>()] = bytemuck::cast(value);
    watch
        .set(0, &value, 0)
        .map_err(BpfError::map("write", map::WATCH))
}

/// Returns the current time of `CLOCK_MONOTONIC`, the clock that the BPF programs use.
pub fn monotonic_now() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec.unsigned_abs() as u32)
}
