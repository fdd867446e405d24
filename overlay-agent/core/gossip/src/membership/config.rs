//! The parameters of foca, the SWIM implementation. They were tuned by simulation, see
//! docs/development/benchmarks/gossip.md.

use std::{
    num::{NonZeroU8, NonZeroUsize},
    time::Duration,
};

use foca::{Config, PeriodicParams};

use crate::envelope::MAX_PAYLOAD_LEN;

const ONE: NonZeroUsize = NonZeroUsize::MIN;

/// Returns foca's parameters for a cluster of `nodes` members.
///
/// - Each node sends one probe (a ping that must be acknowledged) per second, regardless of cluster
///   size. A [quiet](super::pacing) node sends fewer.
/// - Each node retransmits an update often enough that all nodes receive it without anti-entropy.
///   If each of n nodes sends it to t random peers, a given node misses it with probability e⁻ᵗ,
///   and some node misses it with probability n · e⁻ᵗ. Choosing t = 9 + ln n reduces the latter to
///   10⁻⁴.
/// - The suspicion timeout is long enough for a suspected node's refutation to reach every node.
/// - Nodes that are down are probed occasionally, so that a healed partition is detected. They
///   never expire, because the [member list](overlay_cluster::member_list) determines membership.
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
