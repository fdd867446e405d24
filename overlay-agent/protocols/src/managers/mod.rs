//! What managers say to each other about their log.

pub mod address;
pub mod wire;

use std::io::Cursor;

use overlay_core::{
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
    },
    time::Timestamp,
};
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// The types on which the managers agree. A manager's id in raft is its node index.
    pub RaftTypes:
        D = Proposal,
        R = ApplyResult,
        NodeId = u64,
        Node = openraft::BasicNode,
        Entry = openraft::Entry<RaftTypes>,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = openraft::TokioRuntime,
);

/// A command, and the time at which the leader proposed it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Proposal {
    pub at: Timestamp,
    pub command: Command,
}

/// The result of a log entry; `None` for the entries that openraft writes for itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyResult(pub Option<Result<CommandOutcome, LogCommandError>>);
