//! The status of the managers, for `overlay status` and `overlay node ls`.

use std::net::SocketAddr;

use overlay_core::cluster::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::finding::Finding;

/// The status of the managers, as one of them sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub leader: Option<NodeId>,
    /// Whether this manager leads.
    pub is_leader: bool,
    /// The number of elections so far.
    pub term: u64,
    /// Whether the managers can decide, as far as this one knows.
    pub quorum: bool,
    /// The last entry of this manager's log, and the last one that it has applied.
    pub last_log: u64,
    pub applied: u64,
    pub managers: Vec<RaftMemberStatus>,
    /// Why raft stopped; `None` while it runs. The usual cause is a failing disk.
    pub failure: Option<String>,
    /// What is wrong, and what the operator can do.
    pub findings: Vec<Finding>,
}

/// The status of one manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMemberStatus {
    pub index: u64,
    pub node: Option<NodeId>,
    pub name: Option<String>,
    pub control: Option<SocketAddr>,
    #[serde(rename = "place")]
    pub voting_role: VotingRole,
    /// Whether the reporting manager has heard from this one lately. A manager that does not lead
    /// hears from the leader alone.
    #[serde(rename = "answers")]
    pub is_reachable: bool,
    /// The number of entries that the manager lacks, which only the leader knows.
    pub lag: Option<u64>,
}

/// The part that a manager has in decisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VotingRole {
    /// The manager has a vote.
    Voter,
    /// The manager gets the log, and a vote as soon as it has all of it.
    #[serde(rename = "CatchesUp")]
    Learner,
    /// The roster contains the manager, but it does not get the log yet.
    #[serde(rename = "Waits")]
    Pending,
    /// The node is not a manager any more, but is still in raft's membership.
    #[serde(rename = "Leaves")]
    Leaving,
}
