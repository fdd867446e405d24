//! Drops, as they happen: records of the programs' ring buffers.

use std::{marker::PhantomData, path::Path, time::Duration};

use aya::maps::{Array, Map, MapData, RingBuf};
use bytemuck::CheckedBitPattern;
use overlay_ebpf::abi::{DropEvent, DroppedPacket, Vni, Watch, map};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::{Interest, unix::AsyncFd};

use super::{error::BpfError, pin_root::PinRoot};

/// Sampled drops, without the packets.
pub type DropEvents = RingBufReader<DropEvent>;

/// Reader of a ring buffer. It has one read position for everybody: a second reader takes records
/// from the first.
pub struct RingBufReader<T> {
    ring: AsyncFd<RingBuf<MapData>>,
    map: &'static str,
    _record: PhantomData<T>,
}

impl DropEvents {
    /// Must be called within a tokio runtime.
    pub(super) fn open(pins: &PinRoot) -> Result<Self, BpfError> {
        Self::open_map(pins, map::EVENTS)
    }
}

impl RingBufReader<DroppedPacket> {
    /// A sample of the packets that are dropped, for the agent of the data plane at `root`.
    pub fn open_samples(root: &Path) -> Result<Self, BpfError> {
        Self::open_map(&PinRoot::new(root), map::SAMPLES)
    }

    /// All that are dropped in the network that somebody [watches](enable_capture).
    pub fn open_captured(root: &Path) -> Result<Self, BpfError> {
        Self::open_map(&PinRoot::new(root), map::CAPTURED)
    }
}

impl<T: CheckedBitPattern> RingBufReader<T> {
    fn open_map(pins: &PinRoot, map: &'static str) -> Result<Self, BpfError> {
        let ring = Map::from_map_data(pins.open_map(map)?)
            .and_then(RingBuf::try_from)
            .map_err(|source| BpfError::Map {
                attempt: "open",
                map,
                source,
            })?;
        // SAFETY: the ring buffer owns its descriptor, never changes it, and closes it when it is
        // dropped, which `AsyncFd` does after it has deregistered it.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }.map_err(
            |error| BpfError::Map {
                attempt: "wait for",
                map,
                source: error.into_parts().1.into(),
            },
        )?;
        Ok(Self {
            ring,
            map,
            _record: PhantomData,
        })
    }

    /// The next record that is there. An invalid one is consumed, too, so that the next call goes on after it.
    pub fn try_next(&mut self) -> Option<Result<T, BpfError>> {
        let record = self.ring.get_mut().next()?;
        let read = bytemuck::checked::try_pod_read_unaligned(&record);
        Some(read.map_err(|error| BpfError::InvalidEvent(error.to_string())))
    }

    /// The next record, once there is one.
    pub async fn next(&mut self) -> Result<T, BpfError> {
        loop {
            if let Some(record) = self.try_next() {
                return record;
            }
            let mut ready = self
                .ring
                .readable_mut()
                .await
                .map_err(|source| BpfError::Map {
                    attempt: "wait for",
                    map: self.map,
                    source: source.into(),
                })?;
            // Readiness is an edge: look once more after clearing it, then wait.
            ready.clear_ready();
        }
    }
}

/// Lets the programs show every packet that they drop in a network, for so long.
pub fn enable_capture(root: &Path, vni: Vni, duration: Duration) -> Result<(), BpfError> {
    let error = |attempt, source| BpfError::Map {
        attempt,
        map: map::WATCH,
        source,
    };
    let map = Map::from_map_data(PinRoot::new(root).open_map(map::WATCH)?);
    let mut watch: Array<_, [u8; size_of::<Watch>()]> = map
        .and_then(Array::try_from)
        .map_err(|source| error("open", source))?;
    let value = Watch {
        until: u64::try_from((monotonic_now() + duration).as_nanos()).unwrap_or(u64::MAX),
        vni: vni.get(),
        reserved: [0; 4],
    };
    let value: [u8; size_of::<Watch>()] = bytemuck::cast(value);
    watch
        .set(0, value, 0)
        .map_err(|source| error("write", source))
}

/// The time of `CLOCK_MONOTONIC`, by which the programs go.
pub fn monotonic_now() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec.unsigned_abs() as u32)
}
