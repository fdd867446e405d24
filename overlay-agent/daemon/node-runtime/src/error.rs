//! Error types for the operations of a [`NodeRuntime`](super::NodeRuntime).

use std::time::Duration;

use overlay_cluster::{member_list::MemberListError, network::pool::PoolError};
use overlay_endpoint::attach::reservation::ReservationNotFound;
use overlay_gossip::engine::PublishError;
use overlay_managers::ClusterManagerError;
use overlay_node::{self as node, NodeMachineError};
use overlay_primitives::diagnostic::{Message, REMEDY};
use overlay_storage::{StateError, manager::ManagerFilesError};
use overlay_transport::tls::TlsIdentityError;

use crate::cluster::upstream::UpstreamError;

/// Maximum time to wait for the reconciler to apply an endpoint change to the kernel.
pub(super) const KERNEL_TIMEOUT: Duration = Duration::from_secs(90);

/// An error that prevents a node or its manager role from starting.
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
    Raft(#[from] ClusterManagerError),
    #[error(transparent)]
    Identity(#[from] TlsIdentityError),
    #[error("failed to set up TLS: {0}")]
    Tls(#[from] rustls::Error),
    #[error("failed to get random numbers from the operating system: {0}")]
    Random(getrandom::Error),
    /// The newly created cluster state does not list the manager that created it.
    #[error("the Raft log does not list this node: {0}")]
    MemberList(#[from] MemberListError),
    #[error("the Raft log is still empty after its first command{REMEDY}try again")]
    EmptyLog,
}

/// An error that occurred while a node was leaving its cluster.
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

/// An error that prevented an endpoint from being attached. The endpoint has been rolled back.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error(transparent)]
    Machine(#[from] node::NodeAttachError),
    /// The node has no free address and failed to lease another address block.
    #[error("{reason}; failed to lease an address block from the managers: {error}")]
    Lease {
        reason: PoolError,
        error: UpstreamError,
    },
    /// The managers granted a lease, but this node did not receive a view that contains it in time.
    #[error(
        "{0}; the managers leased an address block to this node, but the update has not \
         arrived{REMEDY}try again"
    )]
    LeaseNotReceived(PoolError),
    /// The reconciler failed to create the endpoint in the kernel.
    #[error("the kernel rejected endpoint {name}: {reason}")]
    Kernel { name: String, reason: Message },
    /// The reconciler did not report an outcome within [`KERNEL_TIMEOUT`].
    #[error(
        "endpoint {name} was not created in the kernel within {KERNEL_TIMEOUT:?}{REMEDY}check `overlay \
         status`"
    )]
    Timeout { name: String },
    #[error(transparent)]
    State(#[from] StateError),
    #[error(
        "this node is stopping or restarting{REMEDY}try again when `overlay status` shows it running"
    )]
    Stopped,
}

/// An error that occurred while detaching an endpoint.
#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    #[error(transparent)]
    Machine(#[from] node::NodeDetachError),
    #[error(transparent)]
    State(#[from] StateError),
    /// The endpoint has been withdrawn from the other nodes, but its device may still exist.
    #[error(
        "endpoint {name} was not removed from the kernel within {KERNEL_TIMEOUT:?}{REMEDY}check `overlay \
         status`"
    )]
    Timeout { name: String },
}

/// An error that occurred while releasing an IP address reservation.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error(transparent)]
    NotReserved(#[from] ReservationNotFound),
    #[error(transparent)]
    State(#[from] StateError),
}
