//! The map `bridge_ports`, which extends network policies to Docker's bridge `docker_gwbridge`.

use bytemuck::{Pod, Zeroable};

/// Value of `bridge_ports`, whose key is a [`LocalPortKey`](super::LocalPortKey). Each port whose
/// container is known has an entry. The bridge's own entry describes the *hold*, during which the
/// bridge drops the frames from all other ports.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct BridgePort {
    /// The end of the hold, in nanoseconds of `CLOCK_MONOTONIC`. 0 for a port.
    pub hold_until: u64,
    /// A hash of the endpoints whose containers are starting. When it changes, the agent writes the
    /// entry again, which restarts the hold.
    pub starting: u64,
    /// The keys in `local_ports` of the container's isolated endpoints, followed by zeroes.
    pub devices: [u32; BridgePort::MAX_DEVICES],
    /// The bridge's MAC address, as 16-bit words in memory order.
    pub bridge_mac: [u16; 3],
    /// The length of the hold, from which the agent derives `hold_until`. 0 for a port.
    pub hold_seconds: u16,
}

impl BridgePort {
    pub const MAX_DEVICES: usize = 32;
    /// A value in `devices` that belongs to no endpoint, and therefore denies all connections.
    pub const NO_DEVICE: u32 = u32::MAX;
    /// Capacity of `bridge_ports`. A Linux bridge has at most 1,023 ports.
    pub const CAPACITY: usize = 4096;
}
