//! The step of a rotation that the managers must take next.
//!
//! [`next_step`] is a pure function of the log's record of epochs, the clock, the live nodes and their
//! digests. Any manager may call it, but only the log commits a step, by compare-and-set on the one
//! before. The times of a step are times in the log, so a change of the leader neither hastens nor
//! delays it.

use std::collections::{BTreeMap, BTreeSet};

use overlay_ebpf::abi::PeerIndex;

use super::RotationDigest;
use crate::{
    cluster::id::EpochName,
    key::epochs::{EpochAction, Epochs, Readiness, RotationPhase, RotationReason},
    time::Timestamp,
};

/// Everything on which a step depends.
#[derive(Debug, Clone, Copy)]
pub struct ScheduleInput<'a> {
    pub epochs: &'a Epochs,
    /// The time of the log, which never goes back.
    pub now: Timestamp,
    /// The members of the roster that gossip considers up.
    pub live: &'a BTreeSet<PeerIndex>,
    /// The last digest of each node.
    pub digests: &'a BTreeMap<PeerIndex, RotationDigest>,
}

/// The step that the leader proposes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStep {
    /// Draw the secrets of the next epoch and stage it.
    Stage(RotationReason),
    Activate(EpochName, Readiness),
    Retire(EpochName),
    /// Do nothing until this time, unless an input changes.
    Wait {
        until: Timestamp,
    },
}

/// The step that is due now.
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
        RotationPhase::Stable if is_exhausted(input) => RotationStep::Stage(RotationReason::Volume),
        RotationPhase::Staging { next, .. } if is_ready() => {
            RotationStep::Activate(next, Readiness::All)
        }
        _ => RotationStep::Wait { until },
    }
}

/// Whether an SA of the current epoch approaches its limit of packets or bytes.
fn is_exhausted(input: &ScheduleInput<'_>) -> bool {
    let current = input.epochs.current().number;
    let exhausted =
        |digest: &RotationDigest| digest.exhausted.is_some_and(|epoch| epoch.get() == current);
    input.digests.values().any(exhausted)
}

/// Why a node delays a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Laggard {
    /// No digest of the node about this epoch has arrived.
    NoDigest,
    /// The node has not pulled the secrets.
    NoSecrets,
    /// This many of the node's pairs with live nodes are not ready.
    Pairs(u32),
}

/// The live nodes that are not ready in the newest epoch. Pairs with nodes that are down do not
/// count.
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

/// The number of live nodes that report SAs of an epoch before the current one. Receivers keep
/// theirs for a while after the epoch has retired.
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
