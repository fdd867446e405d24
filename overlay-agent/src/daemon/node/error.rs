//! The errors of the operations on a node.

use std::time::Duration;

use overlay_core::{
    cluster::{gossip::engine::PublishError, member_list::MemberListError},
    diagnostic::{Message, REMEDY},
    endpoint::attach::reservation::ReservationNotFound,
    network::pool::PoolError,
    node::{self, NodeMachineError},
};

use super::upstream::UpstreamError;
use crate::{
    daemon::{managers::RaftManagerError, tls::TlsIdentityError},
    state::{StateError, manager::ManagerFilesError},
};

/// How long the kernel may take to apply the change.
pub(super) const KERNEL_TIMEOUT: Duration = Duration::from_secs(90);

/// Why a node or its managers' part cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Machine(#[from] NodeMachineError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error("failed to take over the data plane: {0}")]
    DataPath(Message),
    #[error("failed to publish the existing endpoints to the other nodes: {0}")]
    Publish(#[from] PublishError),
    #[error(transparent)]
    Manager(#[from] ManagerFilesError),
    #[error(transparent)]
    Raft(#[from] RaftManagerError),
    #[error(transparent)]
    Identity(#[from] TlsIdentityError),
    #[error("failed to set up TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error("failed to get random numbers from the operating system: {0}")]
    Random(getrandom::Error),
    /// The new log does not contain the manager that created it.
    #[error("the Raft log does not list this node: {0}")]
    MemberList(#[from] MemberListError),
    #[error("the Raft log is still empty after its first command{REMEDY}try again")]
    EmptyLog,
}

/// Why a node could not leave its cluster.
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    #[error("the managers did not confirm this node's request to leave: {0}")]
    Upstream(#[from] UpstreamError),
    #[error(
        "this node left the cluster, but its data plane was not completely removed: {0}; run \
         `overlay dataplane clear`"
    )]
    DataPath(String),
    #[error("this node left the cluster, but some of its state files were not removed: {0}")]
    State(#[from] StateError),
}

/// Why an endpoint is not attached. Nothing of it remains.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error(transparent)]
    Machine(#[from] node::NodeAttachError),
    /// The node needs a block of addresses and could not get one.
    #[error("{reason}; failed to lease an address block from the managers: {error}")]
    Lease {
        reason: PoolError,
        error: UpstreamError,
    },
    /// The managers granted a lease, but this node did not get a view that contains it.
    #[error(
        "{0}; the managers leased an address block to this node, but the update has not \
         arrived{REMEDY}try again"
    )]
    LeaseNotReceived(PoolError),
    /// The kernel refused the endpoint.
    #[error("the kernel rejected endpoint {name}: {reason}")]
    Kernel { name: String, reason: Message },
    /// The data path does not answer.
    #[error(
        "endpoint {name} was not created in the kernel within {KERNEL_TIMEOUT:?}{REMEDY}check `overlay \
         status`"
    )]
    Timeout { name: String },
    #[error(transparent)]
    State(#[from] StateError),
    #[error("the agent is shutting down{REMEDY}try again after the agent has restarted")]
    Stopped,
}

/// Why an endpoint is not detached.
#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    #[error(transparent)]
    Machine(#[from] node::NodeDetachError),
    #[error(transparent)]
    State(#[from] StateError),
    /// The other nodes have removed the endpoint, but its device is still there.
    #[error(
        "endpoint {name} was not removed from the kernel within {KERNEL_TIMEOUT:?}{REMEDY}check `overlay \
         status`"
    )]
    Timeout { name: String },
}

/// Why an address is still kept.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error(transparent)]
    NotReserved(#[from] ReservationNotFound),
    #[error(transparent)]
    State(#[from] StateError),
}
