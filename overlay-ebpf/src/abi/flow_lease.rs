//! The `flow_lease` map, which controls whether conntrack may track the packets that are passed to
//! XFRM.

use bytemuck::{Pod, Zeroable};

/// Value of the `flow_lease` array (one entry, index 0).
///
/// While the lease is valid, conntrack has an entry for each key slot and SA lane on which this
/// node sends. `endpoint_tx` then gives all frames of one slot and lane the same source port, so
/// that they match the netfilter flowtable. After the lease expires, entries may be
/// missing, and a full conntrack table would drop packets that need a new entry. The packets are
/// therefore not tracked without a lease.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct FlowLease {
    /// Expiry time in nanoseconds of `CLOCK_MONOTONIC`, or 0 if there is no lease.
    pub until: u64,
}
