//! The content of `overlay keys status`: a manager reports on the cluster, and each node on its
//! peers.

use std::{collections::BTreeMap, time::Duration};

use overlay_ebpf::abi::{Epoch, PeerIndex, Slot};

use super::{
    LagReason, Rotation, SaUsage,
    schedule::{self, Laggard, ScheduleInput},
};
use crate::{
    cluster::id::EpochName,
    key::epochs::RotationPhase,
    time::{Instant, Timestamp},
};

/// The state of the cluster's epochs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterRotationStatus {
    pub epoch: EpochName,
    pub phase: RotationPhase,
    /// The time since the newest epoch was staged.
    pub age: Duration,
    /// When the interval ends. A rotation under way ends first.
    pub next_rotation: Timestamp,
    /// The number of live nodes. `staged` is how many of them are ready in the newest epoch.
    pub live: usize,
    pub staged: usize,
    /// The live nodes that are not ready in the newest epoch, and why.
    pub laggards: BTreeMap<PeerIndex, Laggard>,
    /// The nodes that ready nodes report as not ready.
    pub reported_lagging: BTreeMap<PeerIndex, LagReport>,
    /// The number of live nodes that still hold SAs of an epoch before `epoch`.
    pub old_sa_holders: usize,
}

/// How many nodes report a node as not ready, and the first reason that they give.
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

/// The state of one peer, as a node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerRotationStatus {
    pub peer: PeerIndex,
    /// The SAs in which the node sends; `None` if encrypted networks to the peer are closed.
    pub transmit: Option<TransmitStatus>,
    /// What is missing in the newest epoch.
    pub lag: Option<LagReason>,
}

/// The SAs that carry the traffic to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransmitStatus {
    pub epoch: Epoch,
    pub slot: Slot,
    pub lanes: u8,
    /// The time since this node began to send in them, or since the agent's start if it adopted
    /// them.
    pub age: Duration,
    /// The bytes of all lanes.
    pub bytes: u64,
    /// The largest sequence number of a lane.
    pub sequence: u64,
}

impl TransmitStatus {
    /// Used part of the sequence numbers, 0 to 1.
    pub fn sequence_share(&self) -> f64 {
        self.sequence as f64 / u64::MAX as f64
    }
}

/// The state of all peers of a node. `usage` returns the kernel's counters of the SAs that carry
/// the traffic.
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

    use super::*;
    use crate::{
        cluster::id::Generation,
        key::{
            epochs::{Epochs, Readiness, RotationPolicy, RotationReason},
            rotation::RotationDigest,
        },
        replicated::fixtures,
    };

    #[test]
    fn status_lists_laggards_with_reasons() {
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
