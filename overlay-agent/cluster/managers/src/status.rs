//! Status of the managers' Raft group, as shown by `overlay status` and `overlay node ls`.

use overlay_cluster::id::NodeId;
use overlay_primitives::diagnostic::Finding;

/// Status of the Raft group, as seen by one manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub leader: Option<NodeId>,
    /// Whether the reporting manager is the leader.
    pub is_leader: bool,
    /// The current Raft term, which increases with each election.
    pub term: u64,
    /// Whether the reporting manager sees a quorum.
    pub quorum: bool,
    /// Index of the last entry in the reporting manager's Raft log.
    pub last_log: u64,
    pub applied: u64,
    pub managers: Vec<RaftMemberStatus>,
    /// The fatal error that stopped Raft, usually a disk failure. `None` while Raft is running.
    pub failure: Option<String>,
    /// Problems to show to the operator, with their remedies.
    pub findings: Vec<Finding>,
}

/// Raft status of one manager, as seen by the reporting manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMemberStatus {
    pub index: u64,
    pub node: Option<NodeId>,
    pub voting_role: VotingRole,
    /// Whether the reporting manager has recently had contact with this manager. A follower only
    /// has contact with the leader. The leader counts only responses to its replication.
    pub is_reachable: bool,
    /// Number of Raft log entries by which this manager lags. Only the leader reports it.
    pub lag: Option<u64>,
}

/// A manager's role in the Raft membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VotingRole {
    /// The manager votes and counts towards the quorum.
    Voter,
    /// The manager receives the Raft log, and becomes a voter once it has caught up.
    Learner,
    /// The node is a manager in the member list, but has not been added to the Raft membership yet.
    Pending,
    /// The node has lost the manager role, but is still in the Raft membership.
    Leaving,
}
