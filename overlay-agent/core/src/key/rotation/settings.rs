//! Durations and limits of the rotation of one node.

use std::time::Duration;

/// The settings of the rotation. The defaults suit a cluster of any size, and tests shorten them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RotationSettings {
    /// The number of lanes that this node asks for, 1 to 16.
    pub lanes: u8,
    /// With up to this many peers a node receives on twice as many, so that TCP has its own. With more, the SAs
    /// would take too much memory.
    pub max_peers_for_double_lanes: usize,
    /// How long a sender keeps SAs after it has switched to others, for packets that still carry
    /// their mark.
    pub drain: Duration,
    /// How long a receiver keeps the SAs of a retired epoch, unless the sender has dropped them
    /// before. The sender may learn later than the receiver that the epoch has retired.
    pub linger: Duration,
    /// How long a sender without newer SAs continues in those of a retired epoch, because the peer
    /// is slow or its agent restarts. Afterwards the pair is closed. It is less than
    /// [`Self::linger`].
    pub transmit_grace: Duration,
    /// The delay before an acknowledgement is repeated for the first time; it doubles up to
    /// [`Self::resend_max`].
    pub resend: Duration,
    pub resend_max: Duration,
    /// The delay before an SA that the kernel refused is made again; it doubles up to
    /// [`Self::retry_max`]. It is extended to a whole multiple of itself, at most to twice its
    /// length, so that all refused SAs are made together.
    pub retry: Duration,
    pub retry_max: Duration,
    /// Refusals in a row after which an alarm is raised.
    pub failure_alarm_threshold: u32,
    /// The least time between two digests. While an epoch changes, there is at least one in ten
    /// times this.
    pub digest_interval: Duration,
    /// The sequence number of an SA at which a rotation is requested. The default is half of ESN's
    /// 2⁶⁴ (RFC 4303 section 2.2.1).
    pub sequence_limit: u64,
    /// The number of bytes of an SA at which a rotation is requested. The default is half of the
    /// data plane's hard limit.
    pub byte_limit: u64,
}

impl RotationSettings {
    /// On how many lanes a node with so many peers receives, unless the sender asks for more.
    pub fn inbound_lanes(&self, peers: usize) -> u8 {
        if peers <= self.max_peers_for_double_lanes {
            (2 * self.lanes).min(16)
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
            linger: Duration::from_secs(15),
            transmit_grace: Duration::from_secs(10),
            resend: Duration::from_millis(500),
            resend_max: Duration::from_secs(60),
            retry: Duration::from_secs(1),
            retry_max: Duration::from_secs(10),
            failure_alarm_threshold: 5,
            digest_interval: Duration::from_millis(500),
            sequence_limit: 1 << 63,
            byte_limit: 1 << 45,
        }
    }
}
