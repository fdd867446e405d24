//! Errors that prevent a manager from starting or running.

use std::path::PathBuf;

use overlay_cluster::id::ClusterId;
use overlay_control::member::CommandProposalError;
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::diagnostic::REMEDY;

use crate::store::StoreError;

/// Advice for a manager whose Raft log is missing or outdated.
const REPROMOTE_REMEDY: &str = "on another manager, run `overlay node demote` and then `overlay node promote` for this \
     node; if the other managers have no quorum, run `overlay restore --force` on one of them; if \
     there is no other manager, restore a backup with `overlay restore FILE --key-file KEY`";

#[derive(Debug, thiserror::Error)]
pub enum ClusterManagerError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// openraft rejected the configured heartbeat and election timeouts.
    #[error("the Raft timeouts are inconsistent: {0}")]
    Timing(String),
    /// openraft failed to start or has stopped.
    #[error("Raft failed on this manager: {0}")]
    Raft(String),
    /// The Raft store file does not exist.
    #[error(
        "the Raft log {path} is missing, so this manager does not vote{REMEDY}{REPROMOTE_REMEDY}"
    )]
    NoStore { path: PathBuf },
    /// The Raft store was replaced by an older copy. Running on it could contradict votes and
    /// entries that this manager has already acknowledged.
    #[error(
        "{path} is an outdated copy of the Raft log, so this manager does not \
         vote{REMEDY}{REPROMOTE_REMEDY}"
    )]
    StaleLog { path: PathBuf },
    /// Bootstrapping failed because the Raft store already contains a cluster.
    #[error(
        "{path} already contains cluster {cluster}{REMEDY}this node is already a manager of that \
         cluster"
    )]
    ClusterExists { path: PathBuf, cluster: ClusterId },
    /// Bootstrapping requires node index 1, because a new cluster numbers its nodes from 1.
    #[error("the first manager must have index 1, but this node has index {0}")]
    FirstIndex(PeerIndex),
    /// The command that initializes or restores the cluster could not be committed.
    #[error(transparent)]
    Rejected(#[from] CommandProposalError),
    #[error("the backup does not contain a cluster{REMEDY}use another backup")]
    EmptyBackup,
    /// The backup does not list this node as a manager with this index.
    #[error(
        "the backup does not list this node as the manager with index {0}{REMEDY}restore it on a \
         node that was a manager when the backup was created"
    )]
    NotInBackup(PeerIndex),
    /// The operating system's random number generator failed.
    #[error("failed to get random numbers from the operating system: {0}")]
    Random(getrandom::Error),
}
