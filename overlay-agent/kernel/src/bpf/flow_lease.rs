//! Writes the `flow_lease` map, which holds the expiry time of the flow lease. Until that time,
//! outbound encrypted traffic may use the nftables flowtable.

use overlay_ebpf::abi::map;

use super::{error::BpfError, pin_root::PinRoot, single::SingleEntryMap};

/// The `flow_lease` map. Holds `None` for a data plane of release 0.2, which lacks the map but must
/// still open so that the agent can take it over.
#[derive(Debug)]
pub struct FlowLeaseMap(Option<SingleEntryMap<u64>>);

impl FlowLeaseMap {
    pub(super) fn open(pins: &PinRoot) -> Result<Self, BpfError> {
        if !pins.map_path(map::FLOW_LEASE).exists() {
            return Ok(Self(None));
        }
        Ok(Self(Some(SingleEntryMap::open(pins, map::FLOW_LEASE)?)))
    }

    /// Sets the lease's expiry time, in nanoseconds of `CLOCK_MONOTONIC`. A value of 0 expires the
    /// lease immediately.
    pub fn set(&mut self, until: u64) -> Result<(), BpfError> {
        self.0.as_mut().map_or(Ok(()), |map| map.set(until))
    }
}
