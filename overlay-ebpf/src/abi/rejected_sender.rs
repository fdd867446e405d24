//! The `rejected_senders` map, from which the agent names the endpoints that keep failing the source
//! checks.

use bytemuck::{Pod, Zeroable};

use super::{DropReason, LocalPort};

/// Key of the `rejected_senders` map. It holds nothing that the sender chooses, so an endpoint cannot
/// displace the entries of its neighbours.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
#[non_exhaustive]
pub struct RejectedSender {
    pub vni: u32,
    /// The endpoint's own MAC address.
    pub mac: [u8; 6],
    /// The number of one of [`Self::REASONS`].
    pub reason: u16,
}

impl RejectedSender {
    /// Number of entries in the map.
    pub const CAPACITY: usize = 1 << 10;
    /// The drop reasons that the map records.
    pub const REASONS: &[DropReason; 3] = &[
        DropReason::VlanTag,
        DropReason::SpoofedMac,
        DropReason::SpoofedAddress,
    ];

    #[inline(always)]
    pub const fn new(port: &LocalPort, reason: DropReason) -> Self {
        Self {
            vni: port.vni,
            mac: port.mac,
            reason: reason as u16,
        }
    }
}

/// Value of the `rejected_senders` map: a series of dropped frames. Times are in nanoseconds of
/// `CLOCK_MONOTONIC`. CPUs write it without a lock, so a race may lose a frame's record.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[non_exhaustive]
pub struct RejectedFrames {
    pub first: u64,
    pub last: u64,
    pub count: u64,
    /// The start of the latest frame. Earlier bytes remain after the end of a shorter frame.
    pub head: [u8; RejectedFrames::HEAD_LEN],
}

impl RejectedFrames {
    /// Covers an Ethernet header and an IPv6 header.
    pub const HEAD_LEN: usize = 64;
    /// A pause of this many nanoseconds ends a series.
    pub const MAX_PAUSE: u64 = 60_000_000_000;

    /// Counts a frame that was dropped at `now`.
    #[inline(always)]
    pub const fn add(&mut self, now: u64) {
        if self.count == 0 || now >= self.last + Self::MAX_PAUSE {
            (self.first, self.count) = (now, 0);
        }
        self.last = now;
        self.count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pause_starts_a_new_series() {
        let (mut frames, pause) = (RejectedFrames::zeroed(), RejectedFrames::MAX_PAUSE);
        for (now, expected) in [
            (5, (5, 1)),
            (4 + pause, (5, 2)),
            (4 + 2 * pause, (4 + 2 * pause, 1)),
        ] {
            frames.add(now);
            assert_eq!((frames.first, frames.count), expected);
        }
    }
}
