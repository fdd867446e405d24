//! The data for `overlay keys status`: a manager's summary of the cluster, and each node's status
//! per peer.

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::{id::EpochName, key::epochs::RotationPhase};
use overlay_ebpf::abi::{Epoch, PeerIndex, Slot};
use overlay_primitives::time::{Instant, Timestamp};

use super::{
    LagReason, Rotation, SaUsage,
    schedule::{self, Laggard, ScheduleInput},
};

/// The cluster-wide progress of key rotation, as seen by a manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterRotationStatus {
    pub epoch: EpochName,
    pub phase: RotationPhase,
    /// The time since the newest epoch was staged.
    pub age: Duration,
    /// The time of the next scheduled rotation. A rotation that is still in progress must finish
    /// first.
    pub next_rotation: Timestamp,
    /// The number of live nodes, of which `staged` are ready for the newest epoch.
    pub live: usize,
    pub staged: usize,
    /// The live nodes that are not ready for the newest epoch, each with the reason.
    pub laggards: BTreeMap<PeerIndex, Laggard>,
    /// The nodes that their peers report as not ready for the newest epoch.
    pub reported_lagging: BTreeMap<PeerIndex, LagReport>,
    /// The number of live nodes that still hold SAs of an epoch before `epoch`.
    pub old_sa_holders: usize,
}

/// The number of peers that report a node as not ready, and the reason given by the first of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LagReport {
    pub reporters: u32,
    pub reason: LagReason,
}

impl ClusterRotationStatus {
    pub fn new(input: &ScheduleInput<'_>) -> Self {
        let ScheduleInput { epochs, now, .. } = *input;
        let target = epochs.target();
        let laggards = schedule::laggards(input);
        let mut reported_lagging = BTreeMap::new();
        for digest in input.digests.values() {
            for (peer, reason) in digest.laggards.iter().filter(|_| digest.epoch == target) {
                let report = reported_lagging.entry(*peer).or_insert(LagReport {
                    reporters: 0,
                    reason: *reason,
                });
                report.reporters += 1;
            }
        }
        Self {
            epoch: epochs.current(),
            phase: epochs.phase(),
            age: now.since(epochs.rotated()),
            next_rotation: epochs.rotated().saturating_add(epochs.policy().interval),
            live: input.live.len(),
            staged: input.live.len() - laggards.len(),
            laggards,
            reported_lagging,
            old_sa_holders: schedule::count_old_sa_holders(input),
        }
    }
}

/// This node's key rotation status for one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerRotationStatus {
    pub peer: PeerIndex,
    /// The SAs that carry traffic to the peer. `None` if there are none, in which case encrypted
    /// traffic to the peer is dropped.
    pub transmit: Option<TransmitStatus>,
    /// The reason why the peer is not ready for the newest epoch, or `None` if it is ready.
    pub lag: Option<LagReason>,
}

/// The identity and usage of the outbound SAs that carry traffic to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransmitStatus {
    pub epoch: Epoch,
    pub slot: Slot,
    pub lanes: u8,
    /// How long this node has transmitted with these SAs. For SAs that a previous agent left in the
    /// kernel, this is the time since the agent started.
    pub age: Duration,
    /// The number of bytes sent, summed over all SA lanes.
    pub bytes: u64,
    /// The highest ESP sequence number among the lanes.
    pub sequence: u64,
    /// Whether traffic with the peer, in either direction, still depends on SAs of a retired epoch.
    pub is_overdue: bool,
}

impl TransmitStatus {
    /// Returns the fraction of the packet limit that has been used, from 0 to 1.
    pub fn sequence_share(&self) -> f64 {
        (self.sequence as f64 / overlay_cluster::key::HARD_PACKET_LIMIT as f64).min(1.0)
    }
}

/// Returns the key rotation status of each peer. `usage` holds the kernel's counters for each
/// peer's transmitting SAs.
pub fn peers(
    rotation: &Rotation,
    usage: &BTreeMap<PeerIndex, SaUsage>,
    now: Instant,
) -> Vec<PeerRotationStatus> {
    rotation
        .peers()
        .map(|(peer, sends, lag)| {
            let used = usage.get(&peer);
            let sends = sends.map(|(transmit, since)| TransmitStatus {
                epoch: transmit.epoch,
                slot: transmit.slot,
                lanes: transmit.lanes,
                age: now.since(since),
                bytes: used.map_or(0, |used| used.bytes),
                sequence: used.map_or(0, |used| used.sequence),
                is_overdue: rotation.is_overdue(peer),
            });
            PeerRotationStatus {
                peer,
                transmit: sends,
                lag,
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use overlay_cluster::{
        id::Generation,
        key::epochs::{Epochs, Readiness, RotationPolicy, RotationReason},
        replicated::fixtures,
    };

    use super::*;
    use crate::RotationDigest;

    #[test]
    fn key_rotation_status_lists_lagging_nodes_with_reasons() {
        let index = |index| PeerIndex::new(index).expect("an index");
        let epoch = |number| fixtures::epoch(0, number);
        let (first, second) = (epoch(1).name, epoch(2).name);
        let start = Timestamp::from_secs(1_800_000_000);
        let policy = RotationPolicy::default();
        let mut epochs = Epochs::new(start, epoch(1), policy).expect("a first epoch");
        let staged = epochs.stage(start, first, epoch(2), RotationReason::Operator);
        staged.expect("stages");
        let digest = |ready, laggards, oldest| RotationDigest {
            generation: Generation(1),
            sequence: 1,
            epoch: second,
            has_secrets: true,
            peers: 2,
            ready,
            laggards,
            oldest: Some(Epoch::new(oldest)),
            exhausted: None,
        };
        let report = vec![(index(3), LagReason::NoKey)];
        let waits = [vec![(index(1), LagReason::NotAcknowledged)], report.clone()].concat();
        let digests = BTreeMap::from([
            (index(1), digest(1, report, 1)),
            (index(2), digest(0, waits, 2)),
        ]);
        let live = BTreeSet::from([index(1), index(2)]);
        let status = |epochs: &Epochs| {
            ClusterRotationStatus::new(&ScheduleInput {
                epochs,
                now: start.saturating_add(Duration::from_secs(7)),
                live: &live,
                digests: &digests,
            })
        };
        let staging = status(&epochs);
        assert_eq!(staging.age, Duration::from_secs(7));
        assert_eq!(
            (staging.live, staging.staged, staging.old_sa_holders),
            (2, 1, 0)
        );
        assert_eq!(
            staging.laggards,
            BTreeMap::from([(index(2), Laggard::Pairs(1))])
        );
        let reason = LagReason::NoKey;
        assert_eq!(
            staging.reported_lagging[&index(3)],
            LagReport {
                reporters: 2,
                reason
            }
        );
        assert_eq!(
            staging.next_rotation.since(start),
            Duration::from_secs(12 * 3600)
        );
        let activated = epochs.activate(start, second, Readiness::All);
        activated.expect("activates");
        assert_eq!(
            status(&epochs).old_sa_holders,
            1,
            "node 1 has SAs of epoch 1"
        );
    }
}
