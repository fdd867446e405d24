//! The parameters of foca, which were found by simulation (docs/development/benchmarks/gossip.md).

use std::{
    num::{NonZeroU8, NonZeroUsize},
    time::Duration,
};

use foca::{Config, PeriodicParams};

use crate::cluster::gossip::envelope::MAX_PAYLOAD_LEN;

const ONE: NonZeroUsize = NonZeroUsize::MIN;

/// Returns the parameters for a roster of `nodes` nodes.
///
/// - Each node sends one probe per second, a ping with an answer, whatever the size of the cluster.
/// - Each node sends a change to so many others that all receive it without anti-entropy. If each
///   of n nodes sends it to t random others, one node is missed with probability e⁻ᵗ and any of
///   them with n · e⁻ᵗ: t = 9 + ln n makes that 10⁻⁴.
/// - A suspected node has the time that its refutation needs to reach every node.
/// - A node that is down is probed now and then, so that a healed partition is noticed. No member
///   is forgotten by time, because [`crate::cluster::gossip::roster`] decides who is a member.
pub fn config(nodes: usize) -> Config {
    let magnitude = (nodes.max(9) as f64 + 1.0).log10();
    let transmissions = (9.0 + (nodes.max(2) as f64).ln()).ceil() as u8;
    let several = ONE.saturating_add(2);
    Config {
        probe_period: Duration::from_secs(1),
        probe_rtt: Duration::from_millis(300),
        num_indirect_probes: several,
        max_transmissions: NonZeroU8::new(transmissions).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: Duration::from_secs_f64(3.0 * magnitude),
        remove_down_after: None,
        max_packet_size: ONE.saturating_add(MAX_PAYLOAD_LEN - 1),
        notify_down_members: true,
        periodic_announce: None,
        periodic_announce_to_down_members: Some(PeriodicParams {
            frequency: Duration::from_secs(10),
            num_members: ONE,
        }),
        periodic_gossip: Some(PeriodicParams {
            frequency: Duration::from_millis(200),
            num_members: several,
        }),
    }
}
