//! The per-CPU counter maps `drops`, `peer_stats` and `peer_counters`.

use bytemuck::{CheckedBitPattern, NoUninit, Pod, Zeroable};

use super::{Direction, DropReason};

/// Key of the `drops` map. Both fields are enums, so `bpftool` prints them by name.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, NoUninit, CheckedBitPattern)]
pub struct CounterKey {
    pub reason: DropReason,
    pub direction: Direction,
}

/// Value of `drops`, one per CPU.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct PacketCount {
    pub packets: u64,
    pub bytes: u64,
}

/// Value of `peer_stats`, one per CPU. The byte counters count inner frames, and a GSO packet
/// counts as one packet.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct PeerStats {
    pub tx_packets: u64,
    pub tx_bytes: u64,
    pub rx_packets: u64,
    pub rx_bytes: u64,
}

/// Value of `peer_counters`, one per CPU: counters that the BPF programs find without hashing.
///
/// A frame is counted here if its peer owns the entry, and otherwise in `peer_stats`. A peer's
/// totals are the sum of both.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct IndexedPeerStats {
    pub stats: PeerStats,
    pub reserved: u32,
    /// Node index of the peer that owns the entry, or 0 if the entry is free. It is the last field,
    /// so that an update from user space resets the counters before it assigns the entry.
    pub peer: u32,
}

impl IndexedPeerStats {
    /// Number of entries in `peer_counters`.
    pub const ENTRIES: usize = 1 << 10;

    /// Returns the index of the only entry that `peer` can own.
    #[inline(always)]
    pub const fn index(peer: u32) -> u32 {
        peer % Self::ENTRIES as u32
    }
}
