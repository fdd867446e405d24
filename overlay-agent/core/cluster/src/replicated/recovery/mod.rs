//! Plans the recovery of a cluster that has lost its managers: a restore, which an administrator
//! requests, or a [takeover], which an orchestrator's nodes start by themselves.
//!
//! [`Recovery::plan`] changes only a copy of the state, so a crash or an error before the new manager
//! starts leaves nothing behind.

mod admission;
mod evictions;
mod incarnation;
mod replay;
#[cfg(test)]
mod tests;

use overlay_primitives::time::Timestamp;
use rand::CryptoRng;

use self::incarnation::IncarnationJump;
pub use self::{
    admission::listed_manager,
    incarnation::{RestoreBasis, RestoreCommit},
    replay::replay_intent_log,
};
use super::{
    command::Command,
    error::LogCommandError,
    issue::IssueError,
    rejoin::expect_rejoins_command,
    state::{ClusterState, LogState},
    store::StoreRow,
    takeover,
    view::{ClusterView, ViewVersion},
};
use crate::{
    id::NodeId,
    identity::authority::{AuthorityError, Validity},
    log::tokens::Token,
    member::Role,
    member_list::JoinCandidate,
};

/// Where the state to recover comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoverySource {
    /// A restore from a [backup](super::backup).
    Backup,
    /// A restore from the managers' [log in etcd](super::store).
    Etcd,
    /// A takeover of a [saved](super::saved) state. The version in its `head` can be newer than the
    /// state, because an interrupted takeover has already reserved its incarnation there.
    Saved { head: ViewVersion },
}

/// The state to recover, and the knowledge of the host that becomes its only manager.
#[derive(Debug)]
pub struct Recovery<'a> {
    pub source: RecoverySource,
    pub state: LogState,
    pub host: JoinCandidate,
    /// The host's view, if the host is a member.
    pub view: Option<&'a ClusterView>,
    /// The incarnation that a node has [proven](ClusterState::outdated) to the manager that runs on
    /// the host.
    pub proven_incarnation: Option<u32>,
}

/// The state and the credentials with which the host starts as the only manager.
#[derive(Debug)]
pub struct RecoveryPlan {
    pub state: LogState,
    /// The host's view of `state`, with the changes that no recovery may undo.
    pub view: ClusterView,
    /// The host's new certificate, DER-encoded. `None` if its current one stays valid.
    pub certificate: Option<Vec<u8>>,
    pub activation: Activation,
    /// Whether the running manager must replace the root CA, whose key the lost managers know.
    pub needs_root_rotation: bool,
    /// The reason why the managers that were promoted after the backup are not recorded, if any.
    pub unrecorded_managers: Option<LogCommandError>,
}

/// The step that makes the new incarnation take effect.
#[derive(Debug)]
pub enum Activation {
    /// The manager commits a [`RestoreCommit`] before it serves any node.
    Commit(RestoreBasis),
    /// The state already has this new incarnation. The host must reserve it in the saved state's head
    /// before its manager starts, so that the former leader can commit no further join or lease.
    Fence(u32),
}

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The state does not accept the host as its manager.
    #[error(transparent)]
    Admission(LogCommandError),
    #[error(transparent)]
    Command(#[from] LogCommandError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Certificate(#[from] IssueError),
}

impl Recovery<'_> {
    /// Plans the recovery on a host whose clock shows `clock`.
    pub fn plan(
        self,
        clock: Timestamp,
        rng: &mut impl CryptoRng,
    ) -> Result<RecoveryPlan, RecoveryError> {
        // These decisions compare the host's knowledge with the state, so they precede all changes.
        let log = cluster(&self.state).map_err(RecoveryError::Admission)?;
        let is_takeover = matches!(self.source, RecoverySource::Saved { .. });
        let keeps_membership = !is_takeover && listed_manager(log, self.view).is_some();
        let needs_rejoins = !is_takeover && !keeps_membership;
        let evicted = evictions::lost_by(log, self.source, self.view);
        let known = incarnation::newest_known(log, &self);
        let jump = match is_takeover {
            true => Some(IncarnationJump::for_takeover(log, known, clock, rng)),
            false => IncarnationJump::for_restore(log, known, self.view),
        };
        let missed_epoch = incarnation::missed_epoch(log, known, self.view);
        let expect_rejoins = expect_rejoins_command(log, known.saturating_add(1));
        let (mut state, key) = (self.state, self.host.key);

        if is_takeover {
            // The cluster may have had no node for longer than a command may advance the time.
            state.apply(clock, Command::ConfirmTime)?;
        } else {
            detach_from_etcd(&mut state)?;
        }
        // A host that joins must get an index after the gap.
        if let Some(jump) = &jump {
            jump.skip_identifiers(&mut state);
        }
        // The last manager can be neither demoted nor evicted, so the host's admission comes first.
        let admitted = match keeps_membership {
            true => admission::update_contact(&mut state, self.host),
            false => {
                admission::admit_manager(&mut state, self.host, Token::random(clock, None, rng))
            }
        };
        admitted.map_err(RecoveryError::Admission)?;
        if needs_rejoins {
            // A full table of rows must not prevent the restore. The nodes then have one grace period.
            let _unwritten = apply(&mut state, expect_rejoins);
        }
        let mut unrecorded_managers = None;
        if is_takeover {
            takeover::replace_managers(&mut state, key.id(), rng)?;
        } else if let Some(view) = self.view {
            // The records need the names of the nodes, which an eviction removes from the members.
            unrecorded_managers = evictions::record_later_managers(&mut state, view).err();
        }
        if let Some(jump) = &jump {
            jump.start(&mut state, rng)?;
        }
        if is_takeover {
            takeover::record(&mut state, key.id())?;
        }
        // An eviction marks the newest epoch as compromised, which shortens the wait for its
        // retirement. The evictions follow the jump, because a restore drops all older epochs.
        evictions::repeat(&mut state, &evicted, rng)?;

        let log = cluster(&state)?;
        let member = log.member_list().present_member(&key.id());
        let mut view = log.view(&key.id(), member.map_err(LogCommandError::from)?);
        if let Some(previous) = self.view {
            view.inherit_after_recovery(previous);
        }
        let (public, validity) = (key.verifying_key(), Validity::default());
        let certificate = (!keeps_membership)
            .then(|| log.issue_certificate(public, Role::Manager, &validity, clock, rng))
            .transpose()?;
        let activation = match is_takeover {
            true => Activation::Fence(log.version().incarnation),
            false => Activation::Commit(RestoreBasis {
                tokens: log.tokens().regenerate(log.now(clock), rng),
                missed_epoch,
            }),
        };
        Ok(RecoveryPlan {
            state,
            view,
            certificate,
            activation,
            needs_root_rotation: needs_rejoins,
            unrecorded_managers,
        })
    }
}

/// Makes `state` name the Raft log as its store, because every restore starts with that log.
fn detach_from_etcd(state: &mut LogState) -> Result<(), LogCommandError> {
    let before = StoreRow::of(state);
    if before.etcd.is_none() {
        return Ok(());
    }
    let row = StoreRow {
        moves: before.moves + 1,
        ..StoreRow::default()
    };
    let command = row.to_command(cluster(state)?.rows());
    apply(state, command)
}

pub(super) fn cluster(state: &LogState) -> Result<&ClusterState, LogCommandError> {
    state.cluster().ok_or(LogCommandError::NotInitialised)
}

/// Applies `command` without advancing the cluster time.
pub(super) fn apply(state: &mut LogState, command: Command) -> Result<(), LogCommandError> {
    let at = cluster(state)?.time();
    state.apply(at, command).map(drop)
}

pub(super) fn other_managers(log: &ClusterState, own: NodeId) -> Vec<NodeId> {
    let managers = log.member_list().managers().map(|(node, _)| *node);
    managers.filter(|node| *node != own).collect()
}
