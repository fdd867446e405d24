//! Starts the leader's branch of the history, and acts on a node's proof that the managers have lost
//! changes. [`overlay_cluster::replicated::history`] has the rules.
//!
//! A node that rejects a view update sends its signed position to the leader. The leader commits an
//! entry to rule out that its own log merely lags. If the log still lacks the position, the leader
//! writes the row `outdated`, which blocks changes until a restore. The leader evicts a member
//! again when it receives a valid eviction notice.

use overlay_cluster::{
    id::NodeId,
    replicated::{
        command::Command,
        history::{BranchId, Evidence, Position, Signed},
    },
};
use overlay_control::member::CommandProposalError;
use overlay_primitives::time::Timestamp;
use rand::rngs::StdRng;
use tokio::time::timeout;

use super::{ClusterManager, Inner};
use crate::store::Proposal;

impl ClusterManager {
    /// Handles evidence from the node `witness`, and ignores it unless a manager has signed it. For a
    /// position, fails with [`CommandProposalError::Majority`] if the state is outdated.
    pub async fn handle_evidence(
        &self,
        witness: NodeId,
        evidence: Evidence,
    ) -> Result<(), CommandProposalError> {
        if !self.0.is_established_leader() {
            let leader = self.0.other_leader();
            return Err(CommandProposalError::NotLeader { leader });
        }
        let _guard = self.0.evidence_lock.lock().await;
        match evidence {
            Evidence::Position(signed) => {
                if let Some(seen) = self.with_log(|log| signed.verify(log?).copied()) {
                    self.0.compare_history(witness, seen).await?;
                }
                self.0.check_not_outdated()
            }
            Evidence::Evictions(notices) => self.0.repeat_evictions(&notices).await,
        }
    }
}

impl Inner {
    pub(super) fn check_not_outdated(&self) -> Result<(), CommandProposalError> {
        let message = self.with_log(|log| log?.outdated_message());
        message.map_or(Ok(()), |it| Err(CommandProposalError::Majority(it)))
    }

    /// Starts a branch, unless the current one is this process's own. The caller must hold
    /// [`Inner::write_gate`]. Concurrent calls return in the order in which they are first polled.
    pub(super) async fn ensure_own_branch(
        &self,
        at: Timestamp,
    ) -> Result<(), CommandProposalError> {
        let ensure = async {
            let mut own = self.branch.lock().await;
            // A new leader's first write can conflict with an entry that it has not applied yet. If
            // the state rejects the row again, for example as too many, changes must stay possible.
            for _ in 0..2 {
                if self.with_log(|log| log.is_none_or(|log| Some(log.current_branch()) == *own)) {
                    break;
                }
                match self.start_branch(&mut own, at).await {
                    Err(CommandProposalError::Log(_)) => {}
                    result => return result.map(drop),
                }
            }
            Ok(())
        };
        let result = timeout(self.context.setup.timing.propose_timeout * 2, ensure).await;
        result.unwrap_or_else(|_| Err(self.log.no_leader_error()))
    }

    /// Commits the start of a branch. Returns `false` if the Raft log has no cluster yet.
    async fn start_branch(
        &self,
        own: &mut Option<BranchId>,
        at: Timestamp,
    ) -> Result<bool, CommandProposalError> {
        let branch = BranchId::random(&mut self.rng()?);
        let Some(command) = self.with_log(|log| Some(log?.start_branch_command(branch))) else {
            return Ok(false);
        };
        *own = Some(branch);
        self.append(Proposal { at, command }).await.map(|_| true)
    }

    async fn compare_history(
        &self,
        witness: NodeId,
        seen: Position,
    ) -> Result<(), CommandProposalError> {
        let mark = || {
            self.with_log(|log| Some((log?.mark_outdated_command(&witness, &seen)?, log?.time())))
        };
        let Some((_, at)) = mark() else {
            return Ok(());
        };
        let _writes = self.write_gate.read().await;
        // Only a commit shows that this manager is still the leader and has applied every change.
        let is_confirmed = self
            .start_branch(&mut *self.branch.lock().await, at)
            .await?;
        if let Some((command, at)) = mark().filter(|_| is_confirmed) {
            self.append(Proposal { at, command }).await?;
            tracing::error!(%witness, seen = %seen.version, "the cluster state is outdated, so the managers refuse changes; see `overlay status`");
        }
        Ok(())
    }

    /// Evicts the members whose eviction the state has lost, even if the state is outdated.
    async fn repeat_evictions(
        &self,
        notices: &[Signed<NodeId>],
    ) -> Result<(), CommandProposalError> {
        let mut rng = self.rng()?;
        let clock = self.now().unwrap_or(Timestamp::from_millis(0));
        for notice in notices {
            let lost = self.with_log(|log| {
                let (log, node) = (log?, notice.lost_by(log?, log?.now(clock))?);
                Some((node, log.tokens().regenerate(log.now(clock), &mut rng)))
            });
            if let Some((node, tokens)) = lost {
                self.propose_as_leader(Command::Evict { node, tokens })
                    .await?;
                tracing::warn!(%node, "evicted a node again, because the cluster state had lost its eviction");
            }
        }
        Ok(())
    }

    pub(super) fn rng(&self) -> Result<StdRng, CommandProposalError> {
        self.context.setup.random.rng().map_err(|error| {
            CommandProposalError::NoLeader(format!("failed to get random numbers: {error}"))
        })
    }
}
