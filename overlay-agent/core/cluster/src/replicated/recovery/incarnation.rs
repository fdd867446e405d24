//! Chooses the incarnation and the epoch number with which a recovered cluster continues.
//!
//! A node accepts a recovered state only if the incarnation is newer than any that the node has seen.

use overlay_primitives::time::Timestamp;
use rand::{CryptoRng, RngExt as _};

use super::{Recovery, RecoverySource, other_managers};
use crate::{
    id::NodeId,
    key::epochs::NewEpoch,
    log::tokens::Tokens,
    member_list::MemberList,
    replicated::{
        command::Command,
        error::LogCommandError,
        state::{ClusterState, LogState},
        view::ClusterView,
    },
};

/// Maximum number of missed incarnations that count as one restore each. A larger difference comes
/// from a takeover, and a gap for each of those incarnations would exhaust the node indices.
const MAX_MISSED_RESTORES: u32 = 16;
/// Number of epoch numbers that a restore skips. The nodes' kernels may still have SAs of epochs
/// that are newer than the backup, and those numbers must not be reused.
const EPOCH_GAP: u32 = 1 << 16;
/// The start of 2026, in seconds since the Unix epoch. A takeover counts from here.
const CLOCK_ORIGIN: u64 = 1_767_225_600;
/// A takeover skips at most this fraction of the remaining node indices, so the indices last for
/// thousands of takeovers.
const INDEX_GAP_DIVISOR: u32 = 1024;

/// Returns the newest incarnation of which the recovering host has any evidence.
pub(super) fn newest_known(log: &ClusterState, recovery: &Recovery<'_>) -> u32 {
    let reserved = match recovery.source {
        RecoverySource::Saved { head } => Some(head.incarnation),
        RecoverySource::Backup | RecoverySource::Etcd => None,
    };
    let evidence = [
        log.outdated().map(|it| it.incarnation),
        recovery.proven_incarnation,
        recovery.view.map(|it| it.version.incarnation),
        reserved,
    ];
    let evidence = evidence.into_iter().flatten();
    evidence.fold(log.version().incarnation, u32::max)
}

/// Moves a state that no manager runs yet to a later incarnation.
#[derive(Debug)]
pub(super) struct IncarnationJump {
    incarnation: u32,
    epoch_number: u32,
    /// The node indices and the gaps of VNIs that the lost managers may have assigned.
    skipped_indices: u32,
    vni_gaps: u32,
}

impl IncarnationJump {
    /// Returns the jump to the incarnation `known`, which the [`RestoreCommit`] then exceeds. Returns
    /// `None` if `log` already has that incarnation.
    pub(super) fn for_restore(
        log: &ClusterState,
        known: u32,
        view: Option<&ClusterView>,
    ) -> Option<Self> {
        let newest = log.epochs().newest();
        let (restores, after) = match known.saturating_sub(log.version().incarnation) {
            0 => return None,
            // The number stays below those of the missed restores. Nodes then keep the SAs of their
            // current epoch until the jump's epoch retires.
            missed @ 1..=MAX_MISSED_RESTORES => (missed, newest),
            // The epoch numbers after a takeover are too large for `EPOCH_GAP` to pass them.
            _ => (1, newest.max(view.map_or(0, |it| it.epochs.current.number))),
        };
        Some(Self {
            incarnation: known,
            epoch_number: after.saturating_add(restores),
            skipped_indices: restores * MemberList::RESTORE_GAP,
            vni_gaps: restores,
        })
    }

    /// Returns the jump past the incarnation `known`. Its numbers follow the clock, so they also exceed
    /// those of a takeover that the host has not seen.
    pub(super) fn for_takeover(
        log: &ClusterState,
        known: u32,
        clock: Timestamp,
        rng: &mut impl CryptoRng,
    ) -> Self {
        let gap = log.member_list().remaining_indices() / INDEX_GAP_DIVISOR;
        Self {
            incarnation: next_by_clock(known, clock),
            epoch_number: next_by_clock(log.epochs().newest(), log.now(clock)),
            skipped_indices: rng.random_range(gap / 4..=gap),
            vni_gaps: 1,
        }
    }

    pub(super) fn skip_identifiers(&self, state: &mut LogState) {
        state.skip_identifiers(self.skipped_indices, self.vni_gaps);
    }

    pub(super) fn start(
        &self,
        state: &mut LogState,
        rng: &mut impl CryptoRng,
    ) -> Result<(), LogCommandError> {
        state.start_incarnation(NewEpoch::random(self.incarnation, self.epoch_number, rng))
    }
}

fn next_by_clock(known: u32, now: Timestamp) -> u32 {
    let seconds = (now.as_millis() / 1000).saturating_sub(CLOCK_ORIGIN);
    // A clock that is far ahead must leave numbers for later takeovers and rotations.
    let seconds = u32::try_from(seconds).map_or(u32::MAX / 2, |it| it.min(u32::MAX / 2));
    known.saturating_add(1).max(seconds)
}

/// The inputs of a [`RestoreCommit`] that the restored state does not hold.
#[derive(Debug)]
pub struct RestoreBasis {
    /// The join tokens that replace those in the backup.
    pub tokens: Tokens,
    /// The highest epoch number that a missed restore may have used. A node keeps its SAs until an
    /// epoch exceeds their number.
    pub missed_epoch: u32,
}

/// Returns [`RestoreBasis::missed_epoch`] for a restore of `log` after the incarnation `known`.
pub(super) fn missed_epoch(log: &ClusterState, known: u32, view: Option<&ClusterView>) -> u32 {
    let seen = view.map_or(0, |it| it.epochs.current.number);
    match known.saturating_sub(log.version().incarnation) {
        0 => 0,
        missed @ 1..=MAX_MISSED_RESTORES => {
            seen.max(log.epochs().newest().saturating_add(missed * EPOCH_GAP))
        }
        _ => seen,
    }
}

/// The changes that the only manager of a restored state commits first.
#[derive(Debug)]
pub struct RestoreCommit {
    /// Starts the next incarnation.
    pub command: Command,
    /// The managers to [record](ClusterState::record_former_manager) and demote after `command`.
    pub former_managers: Vec<NodeId>,
}

impl RestoreCommit {
    pub fn new(
        log: &ClusterState,
        own: NodeId,
        basis: RestoreBasis,
        rng: &mut impl CryptoRng,
    ) -> Self {
        let incarnation = log.version().incarnation.saturating_add(1);
        let RestoreBasis {
            tokens,
            missed_epoch,
        } = basis;
        let number = (log.epochs().newest().max(missed_epoch)).saturating_add(EPOCH_GAP);
        let next = NewEpoch::random(incarnation, number, rng);
        Self {
            command: Command::Restore { next, tokens },
            former_managers: other_managers(log, own),
        }
    }
}
