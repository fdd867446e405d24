//! The built-in log: openraft on the Raft store and the control channel.
//!
//! A manager's Raft ID is its node index, which is never reused. The set of voters tracks the
//! member list, one change at a time. A change starts only if a majority of the resulting voters is
//! reachable.
//!
//! If a follower has lost entries that it had acknowledged, the leader ends its term, and the next
//! leader resends them.

mod elections;
mod membership;
mod serve;
mod snapshots;
mod status;

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::BoxFuture;
use openraft::{
    Raft,
    error::{ClientWriteError, RaftError},
};
use overlay_cluster::{id::NodeId, replicated::command::CommandOutcome};
use overlay_control::{
    member::CommandProposalError,
    raft::{RaftRequest, RaftRequestError, RaftResponse},
};
use tokio::time::timeout;

pub(super) use self::elections::ElectionBlockers;
use super::{
    Context,
    address::{self, ManagerAddress},
    log::{self, Exclusion, Leadership, Log},
    status::RaftStatus,
};
use crate::store::{ApplyResult, Database, Proposal, RaftTypes};

pub(super) struct RaftLog {
    pub context: Arc<Context>,
    pub raft: Raft<RaftTypes>,
    pub database: std::sync::Weak<Database>,
    pub election_blockers: parking_lot::Mutex<ElectionBlockers>,
}

impl RaftLog {
    async fn write(&self, proposal: Proposal) -> Result<CommandOutcome, CommandProposalError> {
        let time = self.context.setup.timing.propose_timeout;
        match timeout(time, self.raft.client_write(proposal)).await {
            Ok(Ok(response)) => match response.data {
                ApplyResult(Some(result)) => Ok(result?),
                ApplyResult(None) => Err(log::moved_error()),
            },
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Err(CommandProposalError::NotLeader { leader: None })
            }
            Ok(Err(RaftError::APIError(error))) => {
                Err(CommandProposalError::NoLeader(error.to_string()))
            }
            Ok(Err(RaftError::Fatal(error))) => Err(CommandProposalError::OutcomeUnknown(format!(
                "the leader has stopped: {error}"
            ))),
            Err(_) => Err(CommandProposalError::OutcomeUnknown(format!(
                "waited {time:?}: {}",
                self.describe_unreachable()
            ))),
        }
    }
}

impl Log for RaftLog {
    fn leadership(&self) -> Leadership {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let is_leader = self.is_leader(&metrics);
        let applied = metrics.last_applied;
        let failure = metrics.running_state.as_ref().err();
        Leadership {
            leader: metrics.current_leader,
            is_leader,
            term: metrics.current_term,
            is_established: is_leader
                && applied.is_some_and(|id| id.leader_id.term == metrics.current_term),
            has_quorum: self.has_quorum(&metrics),
            refusal: failure.map(|failure| {
                CommandProposalError::NoLeader(format!(
                    "this manager has stopped: {failure}; check its disk and restart the agent"
                ))
            }),
        }
    }

    fn changed(&self) -> BoxFuture<'static, ()> {
        let mut metrics = self.raft.metrics();
        metrics.mark_unchanged();
        Box::pin(async move {
            if metrics.changed().await.is_err() {
                std::future::pending().await
            }
        })
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.exchange_heartbeats())
    }

    fn no_leader_error(&self) -> CommandProposalError {
        CommandProposalError::NoLeader(self.describe_unreachable())
    }

    fn append(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'_, Result<CommandOutcome, CommandProposalError>> {
        Box::pin(self.write(proposal))
    }

    fn purge(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(self.snapshot_committed_state())
    }

    fn members(&self) -> BTreeSet<u64> {
        self.voters()
    }

    fn address_of(&self, manager: u64) -> Option<ManagerAddress> {
        let listed = (self.context).with_log(|log| address::lookup_in_member_list(log?, manager));
        listed.or_else(|| self.raft_address(manager))
    }

    fn update_members(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.take_voter_step())
    }

    fn exclude(&self, manager: u64) -> BoxFuture<'_, Result<Exclusion, CommandProposalError>> {
        Box::pin(self.remove_voter(manager))
    }

    fn resign(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.await_successor())
    }

    fn allow_elections(&self, is_allowed: bool) {
        self.update_election_blockers(|it| it.is_suspended = !is_allowed);
    }

    fn handle(
        &self,
        _: NodeId,
        request: RaftRequest,
    ) -> BoxFuture<'_, Result<RaftResponse, RaftRequestError>> {
        Box::pin(self.serve(request))
    }

    fn status(&self) -> RaftStatus {
        self.group_status()
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Err(error) = self.raft.shutdown().await {
                tracing::warn!(%error, "Raft did not shut down cleanly");
            }
        })
    }
}
