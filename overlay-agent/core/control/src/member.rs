//! The requests and responses that members exchange over mutual TLS.
//!
//! Every node handles key acknowledgements, anti-entropy, address releases, overview requests and
//! requests for shared secrets and unseal keys. Only managers handle the other requests.

use std::net::SocketAddr;

use overlay_cluster::{
    id::{ClusterId, EpochName, NodeId},
    key::{
        epochs::EpochError,
        sealed::{UnsealKey, UnsealRequest},
    },
    log::wire,
    member_list::{MemberList, MemberListError},
    network::blocks::AddressReleaseRequest,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        history::Evidence,
        shared_secrets::SharedSecrets,
        view::{ViewUpdate, ViewVersion},
    },
};
use overlay_gossip::anti_entropy;
use overlay_key_rotation::{Acknowledgement, RotationDigest};
use overlay_primitives::diagnostic::{self, REMEDY};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    message::ControlMessage,
    nested,
    permission::PermissionError,
    renew::{CertificateRenewalError, RenewedCertificate},
    secrets::{MAX_EPOCHS, SecretsResponse},
};

/// A request from one member to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRequest {
    /// A request to a manager for the changes to the sender's view of the cluster since version
    /// `have`, or for the full view if `have` is `None`.
    PullView { have: Option<ViewVersion> },
    /// A request to a manager for the secrets of up to [`MAX_EPOCHS`] epochs.
    PullSecrets { epochs: Vec<EpochName> },
    /// A request to a manager for a new certificate, sent before the current certificate expires.
    Renew { request: Vec<u8> },
    /// Delivers a key rotation acknowledgement to the peer that it is addressed to.
    Acknowledge(#[serde(with = "nested::acknowledgement")] Acknowledgement),
    /// Reports the sender's key rotation progress to a manager.
    ReportDigest(#[serde(with = "nested::digest")] RotationDigest),
    /// Carries an anti-entropy request, which any member can handle.
    Sync(Vec<u8>),
    /// Requests that a manager propose a command to the Raft log.
    Propose {
        command: Box<Command>,
        /// Whether a follower has already forwarded this command to the leader. A command is
        /// forwarded at most once.
        forwarded: bool,
    },
    /// The long-polling form of [`Self::PullView`]. The manager responds when the cluster state is
    /// newer than `have`. If the wait times out, it responds that nothing has changed.
    WatchView { have: ViewVersion },
    /// Requests that a member release an unused IP address, because the managers have none left to
    /// allocate. The member responds once the address is free.
    ReleaseAddress(AddressReleaseRequest),
    /// Requests a member's status for the cluster-wide overview. Both the request and the response
    /// are JSON.
    Overview(Vec<u8>),
    /// Proves to the leader that the sender has seen a state which a manager lacks. Release 0.5
    /// closes the connection instead of responding.
    Prove(Evidence),
    /// A request to any member for the epoch secrets that it uses, sent if no manager supplies
    /// them. Release 0.5 closes the connection instead of responding.
    PullSharedSecrets,
    /// A request to a key holder for the key of the secrets on the sender's disk. Releases before 0.8
    /// close the connection instead of responding.
    PullUnsealKey(UnsealRequest),
}

/// Maximum length of the JSON in a [`MemberRequest::Overview`], in bytes.
pub const MAX_OVERVIEW_REQUEST_LEN: usize = 16 * 1024;

impl ControlMessage for MemberRequest {
    const NAME: &'static str = "node request";
    const MAX_LEN_BY_KIND: &'static [usize] = &[
        32,
        // An encoded epoch name has at most 18 bytes.
        16 + 18 * MAX_EPOCHS,
        1024,
        16 + Acknowledgement::MAX_LEN,
        16 + RotationDigest::MAX_LEN,
        16 + anti_entropy::MAX_MESSAGE_LEN,
        16 + Command::MAX_LEN,
        32,
        32,
        16 + MAX_OVERVIEW_REQUEST_LEN,
        16 + Evidence::MAX_LEN,
        2,
        16 + 18 + 32,
    ];

    fn validate(&self) -> Result<(), &'static str> {
        match self {
            Self::PullSecrets { epochs } if epochs.is_empty() => {
                Err("it does not request any epoch")
            }
            Self::PullSecrets { epochs } if epochs.len() > MAX_EPOCHS => {
                Err("it requests more epochs than can be in use at the same time")
            }
            _ => Ok(()),
        }
    }

    fn accepts_response(&self, kind: u8) -> bool {
        let expected = match self {
            Self::PullView { .. } | Self::WatchView { .. } => ResponseKind::View,
            Self::PullSecrets { .. } => ResponseKind::Secrets,
            Self::Renew { .. } => ResponseKind::Renewed,
            Self::Acknowledge(_)
            | Self::ReportDigest(_)
            | Self::ReleaseAddress(_)
            | Self::Prove(_) => ResponseKind::Accepted,
            Self::Sync(_) => ResponseKind::Sync,
            Self::Propose { .. } => ResponseKind::Outcome,
            Self::Overview(_) => ResponseKind::Overview,
            Self::PullSharedSecrets => ResponseKind::SharedSecrets,
            Self::PullUnsealKey(_) => ResponseKind::UnsealKey,
        };
        kind == expected as u8 || kind == ResponseKind::Rejected as u8
    }
}

/// The kind byte of each variant of [`MemberResponse`], in the same order.
#[derive(Clone, Copy)]
enum ResponseKind {
    View,
    Secrets,
    Renewed,
    Accepted,
    Sync,
    Outcome,
    Rejected,
    Overview,
    SharedSecrets,
    UnsealKey,
}

/// The response to a [`MemberRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberResponse {
    View(ViewUpdate),
    Secrets(SecretsResponse),
    Renewed(Box<RenewedCertificate>),
    /// The message was accepted, and no data is returned.
    Accepted,
    Sync(Vec<u8>),
    Outcome(Box<CommandOutcome>),
    Rejected(Box<MemberRequestError>),
    Overview(Vec<u8>),
    SharedSecrets(Box<SharedSecrets>),
    /// `None` if the key holder refuses the request.
    UnsealKey(Option<Box<UnsealKey>>),
}

impl ControlMessage for MemberResponse {
    const NAME: &'static str = "response to a node request";
    const MAX_LEN_BY_KIND: &'static [usize] = &[
        ViewUpdate::MAX_LEN,
        16 + (18 + 64) * MAX_EPOCHS,
        32 * 1024,
        2,
        16 + anti_entropy::MAX_MESSAGE_LEN,
        256 * 1024,
        64 * 1024,
        4 * 1024 * 1024,
        // Shared secrets come with 16 bytes for each member.
        4096 + 16 * MemberList::MAX,
        16 + 64,
    ];

    #[inline(never)]
    fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        wire::encode(Self::VERSION, self)
    }

    fn validate(&self) -> Result<(), &'static str> {
        match self {
            Self::Secrets(response) if response.0.len() > MAX_EPOCHS => {
                Err("it contains the secrets of more epochs than can be in use at the same time")
            }
            _ => Ok(()),
        }
    }
}

/// The reason why a [`MemberRequest`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MemberRequestError {
    /// The sender is not a current member in the manager's cluster state, although it was in the
    /// member list used for the TLS handshake.
    #[error(transparent)]
    MemberList(MemberListError),
    /// The request needs the cluster state, but the receiving node is not a manager.
    #[error(
        "the node that received the request is not a manager{REMEDY}send the request to a manager"
    )]
    NotManager,
    /// The manager does not have the secrets of any requested epoch.
    #[error(transparent)]
    Epoch(EpochError),
    #[error(transparent)]
    Renewal(CertificateRenewalError),
    /// The acknowledgement's cluster, sender or recipient does not match the connection on which it
    /// arrived.
    #[error(
        "rejected a key acknowledgement from {from} to {to} in cluster {cluster}: its sender or \
         recipient does not match the connection"
    )]
    Misdirected {
        cluster: ClusterId,
        from: NodeId,
        to: NodeId,
    },
    /// The anti-entropy request is invalid, or the sender exceeded its rate limit.
    #[error("{0}")]
    Sync(String),
    #[error(transparent)]
    Proposal(CommandProposalError),
    /// The receiving node needs all its addresses, or failed to release one.
    #[error("the node that received the request has no address that it can release")]
    NoAddress,
    /// The receiving node failed to handle the overview request.
    #[error("{0}")]
    Overview(String),
}

/// The reason why proposing a command to the Raft log failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum CommandProposalError {
    /// The sender does not have permission to propose the command.
    #[error(transparent)]
    Denied(#[from] PermissionError),
    /// The Raft state machine rejected the command. The cluster state is unchanged.
    #[error(transparent)]
    Log(#[from] LogCommandError),
    /// The manager that received the request is not the leader.
    #[error("the manager that received the request is not the leader{REMEDY}{}", leader_hint(.leader))]
    NotLeader {
        leader: Option<(NodeId, SocketAddr)>,
    },
    /// The command may or may not be committed. Only an idempotent command may be proposed again.
    #[error(
        "the managers did not confirm the change in time ({0}){REMEDY}check the cluster state \
         before you try again, because the change may still be applied"
    )]
    OutcomeUnknown(String),
    /// The managers have no leader. The cluster state is unchanged.
    #[error(
        "the managers have no leader ({0}){REMEDY}make sure that a quorum (more than half of the \
         managers) is running and connected; `overlay status` on a manager shows how to recover \
         from a permanent loss"
    )]
    NoLeader(String),
    /// The command is too large or would leave the managers without a quorum, or their state is
    /// outdated. The cluster state is unchanged.
    #[error("{0}")]
    Majority(diagnostic::Message),
    /// This manager cannot use the cluster state in etcd, or cannot save the command. The cluster
    /// state is unchanged.
    #[error("{0}")]
    Store(diagnostic::Message),
}

fn leader_hint(leader: &Option<(NodeId, SocketAddr)>) -> String {
    match leader {
        Some((node, address)) => {
            format!("send the request to the leader, node {node} at {address}")
        }
        None => "try again in a moment, when a leader has been elected".into(),
    }
}

#[cfg(test)]
mod tests;
