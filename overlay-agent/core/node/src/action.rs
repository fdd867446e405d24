//! The output of the node's state machine: actions that its caller must perform.

use std::net::SocketAddr;

use overlay_cluster::id::{EpochName, Generation, NodeId};
use overlay_dataplane::desired::DataPlane;
use overlay_endpoint::claims::RejectedEndpoint;
use overlay_key_rotation::{Acknowledgement, Alarm, RotationDigest};
use overlay_paths::traversal::{OutgoingProbe, StoredRoutes};

/// An action that the caller of [`NodeMachine`](super::NodeMachine) must perform.
#[derive(Debug)]
pub enum NodeAction {
    /// Send a gossip datagram.
    Send { to: SocketAddr, bytes: Vec<u8> },
    /// Send a route probe, and pass its reply to
    /// [`NodeMachine::handle_datagram`](super::NodeMachine::handle_datagram).
    SendProbe(OutgoingProbe),
    /// Look up this DNS name, and return its addresses as
    /// [`RouteInput::Lookup`](super::RouteInput::Lookup).
    LookUp {
        name: String,
        /// Whether this is a join name or the name of a manager, which has its own lookup queue.
        is_manager: bool,
    },
    /// Use these routes for new control connections, and persist them.
    Routes(StoredRoutes),
    /// Replace the connections to this member, because its path has changed or has recovered
    /// from a failure, or because its agent has restarted.
    Reconnect { peer: NodeId, is_manager: bool },
    /// Run an anti-entropy exchange with this member, starting with
    /// [`NodeMachine::start_sync`](super::NodeMachine::start_sync).
    Sync { peer: NodeId, address: SocketAddr },
    /// Fetch a view update from a manager, and pass it to
    /// [`NodeMachine::update_view`](super::NodeMachine::update_view).
    PullView,
    /// Request the secrets of an epoch from the managers until one returns them, and pass them to
    /// [`NodeMachine::handle_secrets`](super::NodeMachine::handle_secrets).
    PullSecrets(EpochName),
    /// Send a key rotation acknowledgement to a peer. Delivery need not be reliable, because the
    /// rotation retransmits it.
    Acknowledge {
        peer: NodeId,
        address: SocketAddr,
        message: Acknowledgement,
    },
    /// Report the digest of this node's key rotation progress to a manager.
    ReportDigest(RotationDigest),
    /// Apply this data plane to the kernel, and pass the SAs that are then installed to
    /// [`NodeMachine::handle_applied`](super::NodeMachine::handle_applied). A later `Apply` action
    /// supersedes this one.
    Apply {
        attempt: u64,
        data_plane: Box<DataPlane>,
    },
    /// Persist this generation. It replaces the node's stored count of agent starts, which turned
    /// out to be too low.
    SaveGeneration(Generation),
    /// Report to the operator that this node is replacing all its keys.
    ReportResume(super::ResumeEvidence),
    /// Report a key rotation alarm to the operator.
    Alarm(Alarm),
    /// Report to the operator that another node's endpoint was rejected.
    ReportRejected(RejectedEndpoint),
    /// Report to the operator that this node uses another router.
    ReportRouter(super::routers::RouterChange),
}
