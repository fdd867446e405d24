//! Why a manager does not run.

use std::path::PathBuf;

use overlay_core::{
    cluster::id::ClusterId, control::member::CommandProposalError, diagnostic::REMEDY,
};
use overlay_ebpf::abi::PeerIndex;

use crate::daemon::store::StoreError;

/// What helps a manager without its log.
const REPROMOTE_REMEDY: &str = "on another manager, run `overlay node demote` and then `overlay node promote` for this \
     node; if the other managers have no quorum, create a backup on any of them and restore it \
     with `overlay restore`";

#[derive(Debug, thiserror::Error)]
pub enum RaftManagerError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The time limits of raft contradict each other.
    #[error("the Raft timeouts are inconsistent: {0}")]
    Timing(String),
    /// openraft did not start, or has stopped.
    #[error("Raft failed on this manager: {0}")]
    Raft(String),
    /// The store of this manager is missing.
    #[error(
        "the Raft log {path} is missing, so this manager does not vote{REMEDY}{REPROMOTE_REMEDY}"
    )]
    NoStore { path: PathBuf },
    /// The store is an older copy: the manager would vote against what it has decided.
    #[error(
        "{path} is an outdated copy of the Raft log, so this manager does not \
         vote{REMEDY}{REPROMOTE_REMEDY}"
    )]
    StaleLog { path: PathBuf },
    /// The store has a cluster already, and must not get another.
    #[error(
        "{path} already contains cluster {cluster}{REMEDY}this node is already a manager of that \
         cluster"
    )]
    ClusterExists { path: PathBuf, cluster: ClusterId },
    /// A new cluster numbers its nodes from 1.
    #[error("the first manager must have index 1, but this node has index {0}")]
    FirstIndex(PeerIndex),
    /// The log refused the first command.
    #[error(transparent)]
    Rejected(#[from] CommandProposalError),
    /// The backup contains no cluster.
    #[error("the backup does not contain a cluster{REMEDY}use another backup")]
    EmptyBackup,
    /// The backup does not contain this node.
    #[error(
        "the backup does not list this node as the manager with index {0}{REMEDY}restore it on a \
         node that was a manager when the backup was created"
    )]
    NotInBackup(PeerIndex),
    /// The operating system gave no random numbers.
    #[error("failed to get random numbers from the operating system: {0}")]
    Random(getrandom::Error),
}
