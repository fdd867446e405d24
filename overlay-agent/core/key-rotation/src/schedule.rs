//! Decides which key rotation step the managers must take next.
//!
//! [`next_step`] is a pure function of the replicated epoch state, the time, the live nodes and
//! their digests. Any manager may call it, but a step takes effect only when Raft commits it as a
//! compare-and-set. All deadlines use the Raft log's time, so a leader change neither hastens nor
//! delays a step.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use overlay_cluster::{
    id::EpochName,
    key::{
        digest::is_exhausted,
        epochs::{EpochAction, Epochs, Readiness, RotationPhase, RotationReason},
    },
};
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::time::Timestamp;

use super::RotationDigest;

/// The inputs from which the next key rotation step is computed.
#[derive(Debug, Clone, Copy)]
pub struct ScheduleInput<'a> {
    pub epochs: &'a Epochs,
    /// The Raft log's current time, which never decreases.
    pub now: Timestamp,
    /// The members that gossip considers up.
    pub live: &'a BTreeSet<PeerIndex>,
    /// The latest progress report from each node.
    pub digests: &'a BTreeMap<PeerIndex, RotationDigest>,
}

/// The key rotation step that the leader should propose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStep {
    /// Generate the secrets of the next epoch and stage it.
    Stage(RotationReason),
    Activate(EpochName, Readiness),
    Retire(EpochName),
    /// Do nothing until `until`, unless an input changes.
    Wait {
        until: Timestamp,
    },
}

/// Returns the step that is due, based on the deadlines and on the nodes' readiness.
pub fn next_step(input: &ScheduleInput<'_>) -> RotationStep {
    let ScheduleInput { epochs, now, .. } = *input;
    let is_ready = || laggards(input).is_empty();
    let until = match epochs.due_action(now) {
        EpochAction::Stage(reason) => return RotationStep::Stage(reason),
        EpochAction::Activate(epoch) => {
            let readiness = if is_ready() {
                Readiness::All
            } else {
                Readiness::Deadline
            };
            return RotationStep::Activate(epoch, readiness);
        }
        EpochAction::Retire(epoch) => {
            match epochs.retirement_deadline().filter(|until| now < *until) {
                Some(until) if !is_ready() => until,
                _ => return RotationStep::Retire(epoch),
            }
        }
        EpochAction::Wait { until } => until,
    };
    match epochs.phase() {
        RotationPhase::Stable if is_exhausted(epochs, input.digests) => {
            RotationStep::Stage(RotationReason::Volume)
        }
        RotationPhase::Staging { next, .. } if is_ready() => {
            RotationStep::Activate(next, Readiness::All)
        }
        _ => RotationStep::Wait { until },
    }
}

/// Returns whether no rotation is in progress or due. Only a new digest can then make [`next_step`]
/// return a step.
pub fn is_between_rotations(epochs: &Epochs, now: Timestamp) -> bool {
    matches!(
        (epochs.phase(), epochs.due_action(now)),
        (RotationPhase::Stable, EpochAction::Wait { .. })
    )
}

/// The reason why a node is not ready for the newest epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Laggard {
    /// The node has not sent a progress report for this epoch.
    NoDigest,
    /// The node has not fetched the epoch's secrets.
    NoSecrets,
    /// The node is not ready with some of its live peers, because their SAs are not set up yet. The
    /// value is the number of those peers.
    Pairs(u32),
}

/// Returns the live nodes that are not ready for the newest epoch. Missing SAs with peers that are
/// down do not count.
pub fn laggards(input: &ScheduleInput<'_>) -> BTreeMap<PeerIndex, Laggard> {
    let target = input.epochs.target();
    input
        .live
        .iter()
        .filter_map(|index| {
            let digest = input
                .digests
                .get(index)
                .filter(|digest| digest.epoch == target);
            let reason = match digest {
                None => Some(Laggard::NoDigest),
                Some(digest) if !digest.has_secrets => Some(Laggard::NoSecrets),
                Some(digest) => {
                    let waiting = if digest.laggards.is_empty() {
                        digest.lagging()
                    } else {
                        let live = |(peer, _): &&(PeerIndex, _)| input.live.contains(peer);
                        let live = digest.laggards.iter().filter(live).count();
                        u32::try_from(live).unwrap_or(u32::MAX)
                    };
                    (waiting > 0).then_some(Laggard::Pairs(waiting))
                }
            };
            Some((*index, reason?))
        })
        .collect()
}

/// Returns `digests` without the unfinished pairs that `nodes` report. Peers may reject the endpoints
/// of such a node, and then never pair with it. A peer that does pair with it reports that pair too.
pub fn ignore_pairs_of(
    digests: &BTreeMap<PeerIndex, RotationDigest>,
    nodes: impl IntoIterator<Item = PeerIndex>,
) -> Cow<'_, BTreeMap<PeerIndex, RotationDigest>> {
    let mut digests = Cow::Borrowed(digests);
    for node in nodes {
        if let Some(digest) = digests.to_mut().get_mut(&node) {
            digest.peers = digest.ready;
            digest.laggards.clear();
        }
    }
    digests
}

/// Returns the number of live nodes that still report SAs from before the current epoch. Inbound
/// SAs stay for a few seconds after their epoch has retired. Overdue SAs do not count.
pub fn count_old_sa_holders(input: &ScheduleInput<'_>) -> usize {
    let current = input.epochs.current().number;
    let has_old_sas = |index: &&PeerIndex| {
        let oldest = input.digests.get(index).and_then(|digest| digest.oldest);
        oldest.is_some_and(|oldest| oldest.get() < current)
    };
    input.live.iter().filter(has_old_sas).count()
}

#[cfg(test)]
mod tests;
