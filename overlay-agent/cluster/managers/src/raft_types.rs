//! openraft's type configuration.

use std::io::Cursor;

use overlay_cluster::replicated::{
    command::{Command, CommandOutcome},
    error::LogCommandError,
};
use overlay_primitives::time::Timestamp;
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// openraft's type configuration for the cluster. A manager's Raft ID is its node index.
    pub RaftTypes:
        D = Proposal,
        R = ApplyResult,
        NodeId = u64,
        Node = openraft::BasicNode,
        Entry = openraft::Entry<RaftTypes>,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = openraft::TokioRuntime,
);

/// The payload of a Raft log entry: a command and the time at which the leader proposed it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Proposal {
    pub at: Timestamp,
    pub command: Command,
}

/// The result of applying a Raft log entry. `None` for openraft's own blank and membership entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyResult(pub Option<Result<CommandOutcome, LogCommandError>>);
