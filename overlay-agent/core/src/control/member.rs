//! Messages between members. Every node answers acknowledgements, anti-entropy and questions about itself; only
//! managers answer the rest.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{
    message::ControlMessage,
    nested,
    permission::PermissionError,
    renew::{CertificateRenewalError, RenewedCertificate},
    secrets::{MAX_EPOCHS, SecretsResponse},
};
use crate::{
    cluster::{
        gossip::anti_entropy,
        id::{ClusterId, EpochName, NodeId},
        member_list::MemberListError,
    },
    diagnostic::{self, REMEDY},
    key::{
        epochs::EpochError,
        rotation::{Acknowledgement, RotationDigest},
    },
    network::blocks::AddressReleaseRequest,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        view::{ViewUpdate, ViewVersion},
    },
};

/// A request or a message of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRequest {
    /// Asks a manager for what has changed since the version that the node has.
    PullView { have: Option<ViewVersion> },
    /// Asks a manager for the secrets of these epochs, at most [`MAX_EPOCHS`].
    PullSecrets { epochs: Vec<EpochName> },
    /// Asks a manager for a new certificate before the present one ends.
    Renew { request: Vec<u8> },
    /// Acknowledges something to the peer that the message names.
    Acknowledge(#[serde(with = "nested::acknowledgement")] Acknowledgement),
    /// Reports to a manager how far the sender is with an epoch.
    ReportDigest(#[serde(with = "nested::digest")] RotationDigest),
    /// Carries one message of an anti-entropy exchange to any member.
    Sync(Vec<u8>),
    /// Asks a manager to propose a command for the log.
    Propose {
        command: Box<Command>,
        /// Whether a manager that does not lead has forwarded the command. It is then not forwarded
        /// again.
        forwarded: bool,
    },
    /// As [`Self::PullView`], but the manager answers only when there is something newer than the
    /// version that the node has, or after its longest wait with the answer that nothing has
    /// changed.
    WatchView { have: ViewVersion },
    /// Asks any member to return an address that it can do without, because the managers have none left. The answer comes
    /// when it is free.
    ReleaseAddress(AddressReleaseRequest),
    /// Asks any member about itself, for somebody who looks at the cluster. Question and answer are JSON.
    Overview(Vec<u8>),
}

/// The longest question of a [`MemberRequest::Overview`], in bytes.
pub const MAX_OVERVIEW_REQUEST_LEN: usize = 16 * 1024;

impl ControlMessage for MemberRequest {
    const NAME: &'static str = "node request";
    const MAX_LEN_BY_KIND: &'static [usize] = &[
        32,
        // The name of an epoch has at most 18 bytes.
        16 + 18 * MAX_EPOCHS,
        1024,
        16 + Acknowledgement::MAX_LEN,
        16 + RotationDigest::MAX_LEN,
        16 + anti_entropy::MAX_MESSAGE_LEN,
        16 + Command::MAX_LEN,
        32,
        32,
        16 + MAX_OVERVIEW_REQUEST_LEN,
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
}

/// The answer to a [`MemberRequest`].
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
    ];

    fn validate(&self) -> Result<(), &'static str> {
        match self {
            Self::Secrets(response) if response.0.len() > MAX_EPOCHS => {
                Err("it contains the secrets of more epochs than can be in use at the same time")
            }
            _ => Ok(()),
        }
    }
}

/// Why a member's request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MemberRequestError {
    /// The log of the manager does not have the sender as a member, although the roster that TLS
    /// used did.
    #[error(transparent)]
    MemberList(MemberListError),
    /// The node that was asked is not a manager, and only managers have the log.
    #[error(
        "the node that received the request is not a manager{REMEDY}send the request to a manager"
    )]
    NotManager,
    /// The secrets of none of the epochs are kept.
    #[error(transparent)]
    Epoch(EpochError),
    #[error(transparent)]
    Renewal(CertificateRenewalError),
    /// The acknowledgement is not from the sender of the request, or not for this node.
    #[error(
        "rejected a key acknowledgement from {from} to {to} in cluster {cluster}: its sender or \
         recipient does not match the connection"
    )]
    Misdirected {
        cluster: ClusterId,
        from: NodeId,
        to: NodeId,
    },
    /// The anti-entropy message is invalid, or the sender sends too many.
    #[error("{0}")]
    Sync(String),
    #[error(transparent)]
    Proposal(CommandProposalError),
    /// The node needs its addresses, or could not return one.
    #[error("the node that received the request has no address that it can release")]
    NoAddress,
    /// The node cannot answer a question about itself.
    #[error("{0}")]
    Overview(String),
}

/// Why a command was not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum CommandProposalError {
    /// The sender may not propose the command.
    #[error(transparent)]
    Denied(#[from] PermissionError),
    /// The log refused the command, which changed nothing.
    #[error(transparent)]
    Log(#[from] LogCommandError),
    /// The manager that was asked is not the leader.
    #[error("the manager that received the request is not the leader{REMEDY}{}", leader_hint(.leader))]
    NotLeader {
        leader: Option<(NodeId, SocketAddr)>,
    },
    /// It is unknown whether the command is or will be in the log, so only a command that is safe
    /// to repeat may be proposed again.
    #[error(
        "the managers did not confirm the change in time ({0}){REMEDY}check the cluster state \
         before you try again, because the change may still be applied"
    )]
    OutcomeUnknown(String),
    /// There is no leader, so nothing was changed.
    #[error(
        "the managers have no leader ({0}){REMEDY}make sure that a quorum (more than half of the \
         managers) is running and connected"
    )]
    NoLeader(String),
    /// The managers cannot accept the command, because it is too long or would leave them without a
    /// majority. Nothing was changed.
    #[error("{0}")]
    Majority(diagnostic::Message),
}

fn leader_hint(leader: &Option<(NodeId, SocketAddr)>) -> String {
    match leader {
        Some((node, address)) => {
            format!("send the request to the leader, node {node} at {address}")
        }
        None => "try again in a moment, when a leader has been elected".into(),
    }
}
