//! The timeouts and limits of a node's key rotation.

use std::time::Duration;

use overlay_ebpf::abi::Lane;

/// The tuning parameters of a node's key rotation. The defaults suit clusters of any size, and
/// tests use shorter times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RotationSettings {
    /// The number of SA lanes (parallel IPsec SAs) that this node requests per peer, 1 to 16.
    pub lanes: u8,
    /// A node with at most this many peers receives on twice as many SA lanes, which gives TCP
    /// traffic lanes of its own. With more peers, the additional SAs would use too much memory.
    pub max_peers_for_double_lanes: usize,
    /// How long outbound SAs are kept after traffic has switched to another slot. Queued packets
    /// may still carry the old slot's mark.
    pub drain: Duration,
    /// How long SAs may stay in use after their epoch has retired before the pair counts as
    /// overdue. The two nodes may learn of the retirement at different times.
    pub overdue_after: Duration,
    /// The initial retransmission delay for an unconfirmed acknowledgement. It doubles up to
    /// [`Self::resend_max`].
    pub resend: Duration,
    pub resend_max: Duration,
    /// The initial delay before SAs that the kernel rejected are created again. It doubles up to
    /// [`Self::retry_max`].
    ///
    /// The retry time is rounded up to a multiple of the delay, so that the retries for all peers
    /// coincide. The rounding at most doubles the wait.
    pub retry: Duration,
    pub retry_max: Duration,
    /// The number of consecutive SA installation failures that raises an alarm.
    pub failure_alarm_threshold: u32,
    /// Minimum time between two progress reports to the managers. During a rotation, a report is
    /// repeated after ten times this interval even if nothing has changed.
    pub digest_interval: Duration,
    /// The sequence number at which a pair of nodes replaces its SAs. The default is a quarter of
    /// [`HARD_PACKET_LIMIT`](overlay_cluster::key::HARD_PACKET_LIMIT), which leaves time for an agent outage.
    pub sequence_limit: u64,
    /// The number of bytes carried by an SA at which a key rotation is requested. The default is
    /// half of the data plane's hard limit.
    pub byte_limit: u64,
    /// The age at which an SA is removed. The pair starts to replace the SA at half of this age.
    pub max_age: Duration,
}

impl RotationSettings {
    /// The number of inbound SA lanes of a busy peer. The SPI and the mark allow no more.
    pub const MAX_LANES: u8 = Lane::COUNT as u8;

    /// Returns the number of inbound SA lanes per peer for a node that has `peers` peers. A peer
    /// may request more lanes.
    pub fn inbound_lanes(&self, peers: usize) -> u8 {
        if peers <= self.max_peers_for_double_lanes {
            (2 * self.lanes).min(Self::MAX_LANES)
        } else {
            self.lanes
        }
    }
}

impl Default for RotationSettings {
    fn default() -> Self {
        Self {
            lanes: 4,
            max_peers_for_double_lanes: 500,
            drain: Duration::from_secs(2),
            overdue_after: Duration::from_secs(15),
            resend: Duration::from_millis(500),
            resend_max: Duration::from_secs(60),
            retry: Duration::from_secs(1),
            retry_max: Duration::from_secs(10),
            failure_alarm_threshold: 5,
            digest_interval: Duration::from_millis(500),
            sequence_limit: 1 << 30,
            byte_limit: 1 << 45,
            max_age: overlay_cluster::key::DEFAULT_MAX_AGE,
        }
    }
}
