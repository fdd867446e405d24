//! Checks whether a manager's copy of the cluster state is current.

use overlay_cluster::id::NodeId;
use overlay_control::member::CommandProposalError;

use super::ClusterManager;

impl ClusterManager {
    /// Returns why this manager's state is not current, if waiting for an election cannot help.
    pub fn lasting_failure(&self) -> Option<CommandProposalError> {
        let leadership = self.0.log.leadership();
        let is_lasting = |error: &CommandProposalError| {
            !leadership.has_quorum && matches!(error, CommandProposalError::Store(_))
        };
        let refusal = leadership.refusal.clone().filter(is_lasting);
        refusal.or_else(|| self.0.check_not_outdated().err())
    }

    /// Fails unless this manager sees a quorum. A leader also confirms that a majority follows it
    /// now, because it notices the loss of its quorum only after seconds.
    pub async fn confirm_quorum(&self) -> Result<(), CommandProposalError> {
        let log = &self.0.log;
        let leadership = log.leadership();
        let is_confirmed = match (leadership.has_quorum, leadership.is_leader) {
            (false, _) => false,
            (true, false) => true,
            (true, true) => {
                // A heartbeat would delay a transfer of the leadership.
                let _writes = self.0.write_gate.read().await;
                leadership.is_established && log.confirm_leadership().await
            }
        };
        match is_confirmed {
            true => Ok(()),
            false => Err(leadership.refusal.unwrap_or_else(|| log.no_leader_error())),
        }
    }

    /// Returns the managers with which this one should have contact, but has none. A follower that
    /// has a quorum needs only the leader.
    pub fn silent_managers(&self) -> Vec<NodeId> {
        let leadership = self.0.log.leadership();
        if leadership.has_quorum && !leadership.is_leader {
            return Vec::new();
        }
        let managers = self.0.log.status().managers.into_iter();
        let silent = managers.filter(|it| !it.is_reachable);
        silent.filter_map(|it| it.node).collect()
    }
}
