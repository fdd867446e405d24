//! Records of the ring buffers that report dropped packets. `events` carries only metadata, whereas
//! `samples` and `captured` also carry the start of each packet.

use bytemuck::{CheckedBitPattern, NoUninit, Pod, Zeroable};

use super::{Direction, DropReason};

/// A record of the `events` ring buffer, which describes a dropped packet without its payload.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub struct DropEvent {
    /// Nanoseconds since boot (`bpf_ktime_get_ns`).
    pub time: u64,
    pub reason: DropReason,
    pub direction: Direction,
    /// Index of the interface on which the BPF program ran.
    pub ifindex: u32,
    /// Length of the packet in bytes at the time of the drop.
    pub length: u32,
    /// 0 if the packet was dropped before its VNI was known.
    pub vni: u32,
    /// Node index of the peer, or 0 if it is unknown.
    pub peer: u32,
    /// The packet's outermost Ethernet header.
    pub ethernet: [u8; 14],
    pub reserved: [u8; 2],
}

/// Maximum number of bytes copied from a dropped packet. This covers the outer and inner headers
/// and the start of the payload.
pub const SNAP_LEN: usize = 256;

#[deprecated(since = "0.5.0", note = "use `SNAP_LEN`")]
pub const SHOWN: usize = SNAP_LEN;

/// A record of the `samples` and `captured` ring buffers: the metadata and first bytes of a dropped
/// packet.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub struct DroppedPacket {
    /// Nanoseconds since boot (`bpf_ktime_get_ns`).
    pub time: u64,
    pub reason: DropReason,
    pub direction: Direction,
    /// Index of the interface on which the BPF program ran.
    pub ifindex: u32,
    /// Length of the packet in bytes at the time of the drop.
    pub length: u32,
    /// 0 if the packet was dropped before its VNI was known.
    pub vni: u32,
    /// Node index of the peer, or 0 if it is unknown.
    pub peer: u32,
    /// Number of valid bytes in `bytes`.
    pub shown: u32,
    /// 1 if `bytes` starts with an IP header, or 0 if it starts with an Ethernet header.
    pub bare: u32,
    pub bytes: [u8; SNAP_LEN],
}

/// Value of the `watch` array (one entry, index 0). It selects the network for which every drop is
/// written to `captured`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Watch {
    /// Time at which the capture expires, in nanoseconds of `CLOCK_MONOTONIC`.
    pub until: u64,
    pub vni: u32,
    pub reserved: [u8; 4],
}
