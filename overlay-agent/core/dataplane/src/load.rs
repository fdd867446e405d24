//! The counters from which a host's load is computed.

use std::{collections::BTreeMap, time::Duration};

/// A host's cumulative CPU and interface counters at one point in time.
#[derive(Debug, Clone, Default)]
pub struct LoadCounters {
    pub time: Duration,
    /// Cumulative softirq time of each CPU.
    pub soft_interrupts: Vec<Duration>,
    /// Counters of the underlay interfaces through which peers are reached, by interface name.
    pub devices: BTreeMap<String, DeviceCounters>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeviceCounters {
    pub speed_megabits: Option<u32>,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// Packets sent and received. `dropped` also covers both directions.
    pub packets: u64,
    pub dropped: u64,
}
