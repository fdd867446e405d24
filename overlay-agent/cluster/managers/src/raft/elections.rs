//! Decides whether this manager may start an election.
//!
//! A manager that starts with an empty log passes through the cluster's earlier Raft memberships
//! while it catches up. A node keeps its Raft ID when it is demoted and promoted again, so an
//! earlier membership can list it as the only voter. It would then elect itself and commit entries
//! beside the real leader. It therefore starts no election until it has caught up.

use openraft::LogId;

use super::RaftLog;
use crate::{ClusterManagerError, address::raft_id, wire::AppendRequest};

/// The reasons for which this manager starts no election.
pub(crate) struct ElectionBlockers {
    /// Set by [`crate::ClusterManager::suspend_elections`].
    pub is_suspended: bool,
    /// Whether the log started empty and has not yet reached a leader's commit index.
    pub is_catching_up: bool,
}

/// Returns whether a manager that accepts `request` has every committed entry.
///
/// The commit index of a new leader can be outdated, so the manager also needs an entry of that
/// leader's term. Such an entry follows all entries that earlier leaders have committed.
pub(super) fn completes_log(request: &AppendRequest) -> bool {
    let last = request.entries.last().map(|entry| entry.log_id);
    let last = last.or(request.prev_log_id);
    let is_of_this_term = |id: LogId<u64>| id.leader_id == request.vote.leader_id;
    last.is_some_and(is_of_this_term) && last >= request.leader_commit
}

impl RaftLog {
    pub(super) fn update_election_blockers(&self, change: impl FnOnce(&mut ElectionBlockers)) {
        let mut blockers = self.election_blockers.lock();
        change(&mut blockers);
        let is_blocked = blockers.is_suspended || blockers.is_catching_up;
        self.raft.runtime_config().elect(!is_blocked);
    }

    /// Records that this manager has caught up, so that it may start elections.
    pub(crate) async fn finish_catch_up(&self) -> Result<(), ClusterManagerError> {
        if !self.election_blockers.lock().is_catching_up {
            return Ok(());
        }
        // The database is only gone after a shutdown.
        if let Some(database) = self.database.upgrade() {
            database.set_catching_up(false).await?;
            self.update_election_blockers(|it| it.is_catching_up = false);
        }
        Ok(())
    }

    /// Triggers an election immediately if this manager is the only voter, which avoids waiting for
    /// the election timeout.
    pub(crate) async fn elect_if_sole_voter(&self) -> Result<(), ClusterManagerError> {
        if self.election_blockers.lock().is_catching_up {
            return Ok(());
        }
        let own = raft_id(self.context.setup.index);
        let stopped = |error: &dyn std::fmt::Display| ClusterManagerError::Raft(error.to_string());
        let alone = self.raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective();
            membership.voter_ids().eq([own])
        });
        if alone.await.map_err(|error| stopped(&error))? {
            let elected = self.raft.trigger().elect().await;
            elected.map_err(|error| stopped(&error))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, Vote};

    use super::*;

    #[test]
    fn log_is_complete_at_commit_index_with_entry_of_current_term() {
        let id = |(term, index)| LogId::new(CommittedLeaderId::new(term, 2), index);
        for (last, committed, is_complete) in [
            (None, None, false),
            (Some((4, 9)), Some((4, 9)), false),
            (Some((5, 10)), Some((5, 11)), false),
            (Some((5, 10)), Some((4, 9)), true),
            (Some((5, 11)), Some((5, 11)), true),
        ] {
            let heartbeat = AppendRequest {
                vote: Vote::new_committed(5, 2),
                prev_log_id: last.map(id),
                entries: Vec::new(),
                leader_commit: committed.map(id),
            };
            assert_eq!(
                completes_log(&heartbeat),
                is_complete,
                "{last:?} {committed:?}"
            );
        }
    }
}
