//! The map `flow_lease`.

use overlay_ebpf::abi::map;

use super::{error::BpfError, pin_root::PinRoot, single::SingleEntryMap};

/// `flow_lease`; `None` in a data plane of release 0.2, which must open to be taken over.
#[derive(Debug)]
pub struct FlowLeaseMap(Option<SingleEntryMap<u64>>);

impl FlowLeaseMap {
    pub(super) fn open(pins: &PinRoot) -> Result<Self, BpfError> {
        if !pins.map_path(map::FLOW_LEASE).exists() {
            return Ok(Self(None));
        }
        Ok(Self(Some(SingleEntryMap::open(pins, map::FLOW_LEASE)?)))
    }

    /// Lets the lease end at `until`, nanoseconds of `CLOCK_MONOTONIC`; 0 ends it at once.
    pub fn set(&mut self, until: u64) -> Result<(), BpfError> {
        self.0.as_mut().map_or(Ok(()), |map| map.set(until))
    }
}
