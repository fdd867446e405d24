//! Changes the set of Raft voters, and transfers the leadership.

use std::collections::BTreeSet;

use openraft::ChangeMembers;
use overlay_control::member::CommandProposalError;
use overlay_primitives::diagnostic::Message;
use tokio::time::timeout;

use super::RaftLog;
use crate::{
    address::raft_id,
    log::Exclusion,
    voters::{self, VoterState, VoterStep},
};

impl RaftLog {
    /// Takes the next step towards the managers in the member list. Returns whether it took one.
    pub(super) async fn take_voter_step(&self) -> bool {
        let Some(state) = self.voter_state() else {
            return false;
        };
        let step = voters::next_voter_step(&state);
        if let VoterStep::Nothing | VoterStep::Hold(_) = step {
            if let VoterStep::Hold(held) = step {
                tracing::debug!(
                    ?held,
                    "a change to the set of managers is waiting for a quorum"
                );
            }
            return false;
        }
        tracing::info!(?step, "changing the set of managers");
        let changed = self.change_voters(&step, &state).await;
        if let Err(error) = &changed {
            tracing::warn!(%error, ?step, "failed to change the set of managers");
        }
        changed.is_ok()
    }

    pub(super) async fn remove_voter(
        &self,
        manager: u64,
    ) -> Result<Exclusion, CommandProposalError> {
        let undecided = |error| CommandProposalError::OutcomeUnknown(error);
        let state = self.voter_state().ok_or_else(|| {
            CommandProposalError::NoLeader("this manager has no cluster state yet".into())
        })?;
        if state.joint {
            self.change_voters(&VoterStep::FinishChange, &state)
                .await
                .map_err(undecided)?;
        }
        if state.voters.contains(&manager) {
            if let Err(needed) = voters::voters_without(&state, manager) {
                let name = self.context.manager_name(manager);
                return Err(CommandProposalError::Majority(Message::from_display(
                    &format_args!("cannot remove {name} from the managers: {needed}"),
                )));
            }
            if manager == raft_id(self.context.setup.index) {
                return Ok(Exclusion::MustResign);
            }
            self.change_voters(&VoterStep::TakeOut(manager), &state)
                .await
                .map_err(undecided)?;
        } else if state.learners.contains(&manager) {
            self.change_voters(&VoterStep::Forget(manager), &state)
                .await
                .map_err(undecided)?;
        }
        Ok(Exclusion::Done)
    }

    /// Stops sending heartbeats and does not stand for election, so that the followers elect a new
    /// leader. A leader that removes its own vote would keep leading instead.
    pub(super) async fn await_successor(&self) {
        let own = raft_id(self.context.setup.index);
        let mut metrics = self.raft.metrics();
        let config = self.raft.runtime_config();
        config.heartbeat(false);
        config.elect(false);
        let other = |leader: Option<u64>| leader.is_some_and(|leader| leader != own);
        let transferred = metrics.wait_for(|now| other(now.current_leader));
        // Followers wait one election timeout for an unresponsive leader, and at most one more
        // before they start an election.
        let elected = self.context.setup.timing.election.1 * 3;
        let _ = timeout(elected, transferred).await;
        config.heartbeat(true);
        config.elect(true);
    }

    /// Performs one Raft membership change.
    async fn change_voters(&self, step: &VoterStep, state: &VoterState) -> Result<(), String> {
        let (changes, retain) = match step {
            VoterStep::Nothing | VoterStep::Hold(_) => return Ok(()),
            VoterStep::FinishChange => {
                let last = self.target_voters();
                (ChangeMembers::ReplaceAllVoters(last), true)
            }
            VoterStep::AddLearner(id, address) => {
                self.prepare_snapshot_for_learner().await?;
                let nodes = [(*id, address.to_raft())].into();
                (ChangeMembers::AddNodes(nodes), true)
            }
            VoterStep::Promote(id) => (ChangeMembers::AddVoterIds([*id].into()), true),
            // A leader that removes itself as a voter stays a learner, so that it finds out who the
            // next leader is.
            VoterStep::TakeOut(id) => (
                ChangeMembers::RemoveVoters([*id].into()),
                *id == state.leader,
            ),
            VoterStep::Forget(id) => (ChangeMembers::RemoveNodes([*id].into()), true),
        };
        let time = self.context.setup.timing.membership_timeout;
        match timeout(time, self.raft.change_membership(changes, retain)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!(
                "the managers did not commit the membership change within {time:?}: {}",
                self.describe_unreachable()
            )),
        }
    }

    /// Returns the set of voters that will apply once the current membership change completes.
    fn target_voters(&self) -> BTreeSet<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let configs = metrics.membership_config.membership().get_joint_config();
        configs.last().cloned().unwrap_or_default()
    }
}
