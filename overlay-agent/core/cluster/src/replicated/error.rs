//! The errors with which the replicated state machine rejects a command. A rejected command changes
//! nothing.

use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};
use serde::{Deserialize, Serialize};

use crate::{
    id::{ClusterId, EpochName},
    key::epochs::EpochError,
    log::{authorities::RootRotationError, settings::SettingsError, tokens::JoinTokenError},
    member_list::MemberListError,
    names::{NetworkName, NodeName},
    network::{
        blocks::BlockError,
        networks::{AttachPolicyError, NetworkError},
    },
    replicated::row_error::RowWriteError,
};

/// Why a command was rejected. Every manager derives the same error for the same command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum LogCommandError {
    /// No cluster has been initialised yet.
    #[error(
        "there is no cluster yet{REMEDY}create one with `overlay init`, or join an existing \
         cluster"
    )]
    NotInitialised,
    /// A cluster has already been initialised.
    #[error(
        "cluster {cluster} already exists on these managers{REMEDY}leave that cluster first, or \
         join it instead"
    )]
    AlreadyInitialised { cluster: ClusterId },
    /// The leader's clock is far ahead of the time of the last command. Either the clock is wrong,
    /// or the cluster was shut down for a long time.
    #[error(
        "the leader's clock ({clock}) is more than a week ahead of the time in the Raft log \
         ({log}){REMEDY}set the clock if it is wrong; if the cluster was shut down for that \
         long, confirm the time with `overlay confirm-time`"
    )]
    ClockAhead { clock: Timestamp, log: Timestamp },
    #[error(transparent)]
    MemberList(#[from] MemberListError),
    #[error(transparent)]
    Token(#[from] JoinTokenError),
    #[error(transparent)]
    Authority(#[from] RootRotationError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error(transparent)]
    Epoch(#[from] EpochError),
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The node is drained, so it gets no addresses for new endpoints.
    #[error(
        "node {name} is drained, so it cannot get addresses in network {network}{REMEDY}activate \
         the node with `overlay node update --availability active`, or attach the container on \
         another node"
    )]
    Drained {
        name: NodeName,
        network: NetworkName,
    },
    /// New leases are suspended after a restore, until the nodes have reclaimed the addresses that
    /// may be missing from the backup.
    #[error(
        "the cluster state was restored from a backup, and the nodes are still claiming their \
         existing addresses: new address blocks can be leased after epoch {epoch:?} is \
         retired{REMEDY}check `overlay status` on the leader for nodes that must rejoin, and try \
         again about a minute after the last one has rejoined"
    )]
    Restoring { epoch: EpochName },
    /// The new labels would violate the constraints of a network in which the node holds addresses.
    #[error(
        "the change would exclude node {name} from a network in which it holds addresses \
         ({broken}){REMEDY}first detach the node's endpoints from that network"
    )]
    LabelsExclude {
        name: NodeName,
        broken: AttachPolicyError,
    },
    #[error(transparent)]
    Row(#[from] RowWriteError),
}
