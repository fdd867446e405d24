//! Ring buffers: `events` has sampled drops, `samples` and `captured` also have the packets.

use bytemuck::{CheckedBitPattern, NoUninit, Pod, Zeroable};

use super::{Direction, DropReason};

/// One record of `events`. Carries addresses, never payload.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub struct DropEvent {
    /// Nanoseconds since boot (`bpf_ktime_get_ns`).
    pub time: u64,
    pub reason: DropReason,
    pub direction: Direction,
    /// Device on which the program ran.
    pub ifindex: u32,
    /// Length of the packet as the program saw it, bytes.
    pub length: u32,
    /// 0 where the packet did not get far enough to have one.
    pub vni: u32,
    /// 0 where it is not known.
    pub peer: u32,
    /// First 14 bytes: the outermost Ethernet header.
    pub ethernet: [u8; 14],
    pub reserved: [u8; 2],
}

/// What is shown of a packet, in bytes: enough for the headers outside and inside, and the beginning of what they carry.
pub const SNAP_LEN: usize = 256;

#[deprecated(since = "0.5.0", note = "use `SNAP_LEN`")]
pub const SHOWN: usize = SNAP_LEN;

/// One record of `samples` and `captured`: a dropped packet as it was at that moment.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub struct DroppedPacket {
    /// Nanoseconds since boot (`bpf_ktime_get_ns`).
    pub time: u64,
    pub reason: DropReason,
    pub direction: Direction,
    /// Device on which the program ran.
    pub ifindex: u32,
    /// Length of the packet as the program saw it, bytes.
    pub length: u32,
    /// 0 where the packet did not get far enough to have one.
    pub vni: u32,
    /// 0 where it is not known.
    pub peer: u32,
    /// So many of `bytes` are the packet's.
    pub shown: u32,
    /// 1 if the packet begins with its IP header, 0 if with the Ethernet header.
    pub bare: u32,
    pub bytes: [u8; SNAP_LEN],
}

/// Value of the `watch` array (one entry, index 0): whose drops go to `captured`, each of them.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Watch {
    /// The end of the time for which somebody reads them, nanoseconds of `CLOCK_MONOTONIC`.
    pub until: u64,
    pub vni: u32,
    pub reserved: [u8; 4],
}
