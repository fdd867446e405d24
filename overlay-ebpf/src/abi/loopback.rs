//! The `loopback_stats` map, from which the agent decides whether the flowtable on `lo` is needed, and whether
//! it works.

use bytemuck::{Pod, Zeroable};

/// The ifindex of the loopback device in every network namespace.
pub const LOOPBACK_IFINDEX: u32 = 1;

/// Value of the `loopback_stats` array (one entry per CPU).
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct LoopbackStats {
    /// The encrypted packets without GSO that endpoints have sent, through any device.
    pub small_packets: u64,
    /// How often the BPF programs have stopped using `lo`, because its packets disappeared.
    pub failures: u64,
    /// The packets that have entered through `lo` since the last one reached an underlay device.
    missing: u32,
    /// The number of missing packets that counts as a failure, or 0 if none has arrived yet.
    max_missing: u16,
    /// The packets that `endpoint_tx` has sent to `lo` since the last one entered there.
    unseen: u16,
}

impl LoopbackStats {
    /// A rule that blocks the path shows in the first packets.
    const MAX_MISSING_AT_FIRST: u16 = 4;
    /// Packets also disappear on a working path, for example if a peer does not answer ARP.
    const MAX_MISSING: u16 = 256;
    /// By default, the kernel queues up to 1,000 packets for a CPU (`netdev_max_backlog`).
    const MAX_UNSEEN: u16 = 1024;

    /// Counts a packet for `lo`. Returns whether the path has failed before `loopback_rx`, for example in
    /// another program.
    #[inline(always)]
    pub const fn on_sent(&mut self) -> bool {
        self.unseen += 1;
        self.fail_if(self.unseen > Self::MAX_UNSEEN)
    }

    /// Counts a packet that enters through `lo`. Returns whether the path has failed in the IP stack.
    #[inline(always)]
    pub fn on_entered(&mut self) -> bool {
        (self.missing, self.unseen) = (self.missing + 1, 0);
        self.fail_if(self.missing > self.max_missing.max(Self::MAX_MISSING_AT_FIRST).into())
    }

    #[inline(always)]
    const fn fail_if(&mut self, has_failed: bool) -> bool {
        if has_failed {
            (self.missing, self.max_missing, self.unseen) = (0, 0, 0);
            self.failures += 1;
        }
        has_failed
    }

    /// Counts a packet from `lo` that has reached an underlay device.
    #[inline(always)]
    pub const fn on_arrived(&mut self) {
        (self.missing, self.max_missing) = (0, Self::MAX_MISSING);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_fails_quickly_unless_a_packet_has_arrived() {
        let mut stats = LoopbackStats::default();
        let losses = |stats: &mut LoopbackStats| (0..1000).position(|_| stats.on_entered());
        assert_eq!(losses(&mut stats), Some(4));
        stats.on_arrived();
        assert_eq!(
            [losses(&mut stats), losses(&mut stats)],
            [Some(256), Some(4)]
        );
        assert_eq!((0..2000).position(|_| stats.on_sent()), Some(1024));
        assert_eq!(stats.failures, 4);
    }
}
