//! The actions that a node's state machine asks its caller to perform.

use std::net::SocketAddr;

use crate::{
    cluster::id::{EpochName, Generation, NodeId},
    dataplane::desired::DataPlane,
    endpoint::claims::RejectedEndpoint,
    key::rotation::{Acknowledgement, Alarm, RotationDigest},
};

/// What the caller of [`Member`](super::Member) must do.
#[derive(Debug)]
pub enum NodeAction {
    /// Send a datagram.
    Send { to: SocketAddr, bytes: Vec<u8> },
    /// Run anti-entropy with this member, beginning with [`Member::start_sync`](super::Member::start_sync).
    Sync { peer: NodeId, address: SocketAddr },
    /// Ask a manager for changes of the view, and pass them to [`Member::update_view`](super::Member::update_view).
    PullView,
    /// Ask managers for the secrets of an epoch until one returns them, and pass them to
    /// [`Member::secrets`](super::Member::secrets).
    PullSecrets(EpochName),
    /// Send an acknowledgement to a peer. It may be lost, because the rotation repeats it.
    Acknowledge {
        peer: NodeId,
        address: SocketAddr,
        message: Acknowledgement,
    },
    /// Report a digest to a manager.
    ReportDigest(RotationDigest),
    /// Make the kernel equal to this data plane, and pass the SAs that the kernel then holds to
    /// [`Member::handle_applied`](super::Member::handle_applied). A later action of this kind replaces this one.
    Apply {
        attempt: u64,
        data_plane: Box<DataPlane>,
    },
    /// Store this generation in place of the node's own count of starts, which is too low.
    SaveGeneration(Generation),
    /// Show an alarm to the operator.
    Alarm(Alarm),
    /// Show the operator that an endpoint of another node is not accepted.
    ReportRejected(RejectedEndpoint),
}
