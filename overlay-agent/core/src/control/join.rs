//! The join: a node sends a token and a certificate request, and gets a certificate, the trusted
//! roots and its first view of the cluster.

use overlay_ebpf::abi::PeerIndex;
use serde::{Deserialize, Serialize};

use super::message::ControlMessage;
use crate::{
    cluster::{
        id::ClusterId,
        identity::{
            Role,
            authority::AuthorityError,
            csr::CertificateRequest,
            node_key::NodeKey,
            token::{JoinToken, TokenHash, TokenParseError},
            trust::{RootDigest, TrustBundle},
        },
        log::tokens::JoinTokenError,
        member::{Contact, ContactError},
        names::{Labels, NodeName},
    },
    diagnostic::REMEDY,
    replicated::{
        error::LogCommandError,
        view::{ClusterView, ViewUpdate},
    },
    time::Timestamp,
};

/// A node that asks to become a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinParams {
    pub token: JoinToken,
    /// The certificate request in DER: see [`crate::cluster::identity::csr`].
    pub request: Vec<u8>,
    pub name: NodeName,
    /// The VTEPs, the control address, and the version of the software.
    pub contact: Contact,
    pub labels: Labels,
    /// The time on the host's clock when the request was made.
    pub clock: Timestamp,
}

/// The identity and the contact of a host that is to join.
#[derive(Debug, Clone)]
pub struct JoiningNode<'a> {
    pub key: &'a NodeKey,
    pub name: NodeName,
    pub contact: Contact,
    pub labels: Labels,
}

/// Why a joining host cannot make a request, before any manager is asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinRequestError {
    #[error(transparent)]
    Token(#[from] TokenParseError),
    #[error(transparent)]
    Contact(#[from] ContactError),
    #[error(transparent)]
    Request(#[from] AuthorityError),
}

impl JoinParams {
    /// Makes the request of a host that was given `token`, at the time `clock` of the host. Spaces
    /// around the token are ignored, because it is read from a file or a command line.
    pub fn new(
        token: &str,
        joiner: JoiningNode<'_>,
        clock: Timestamp,
    ) -> Result<Self, JoinRequestError> {
        let JoiningNode {
            key,
            name,
            contact,
            labels,
        } = joiner;
        contact.check()?;
        Ok(Self {
            token: token.trim().parse()?,
            request: CertificateRequest::sign(key)?,
            name,
            contact,
            labels,
            clock,
        })
    }
}

/// The request of a joining node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinRequest {
    Join(Box<JoinParams>),
}

impl ControlMessage for JoinRequest {
    const NAME: &'static str = "join request";
    const MAX_LEN_BY_KIND: &'static [usize] = &[16 * 1024];
}

/// The answer to an accepted join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// DER of the node's certificate. Its issuer is among the roots of `trust`, so no other
    /// certificate is needed between them.
    pub certificate: Vec<u8>,
    pub trust: TrustBundle,
    pub cluster: ClusterId,
    pub index: PeerIndex,
    /// The role that the token gives.
    pub role: Role,
    pub view: ClusterView,
}

/// The answer of the manager to a join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinResponse {
    Joined(Box<JoinGrant>),
    Rejected(Box<JoinAdmissionError>),
}

impl ControlMessage for JoinResponse {
    const NAME: &'static str = "join response";
    const MAX_LEN_BY_KIND: &'static [usize] = &[ViewUpdate::MAX_LEN + 64 * 1024, 64 * 1024];
}

/// Why a node may not join, in words for the operator of that node. [`JoinAdmissionError::manager_log_message`] has
/// the words for the manager's log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum JoinAdmissionError {
    /// The token names a root that this cluster does not trust.
    #[error(
        "the join token refers to root CA {root}, which cluster {cluster} does not \
         trust{REMEDY}use a token of the cluster that this manager belongs to; if the root CA \
         was rotated, `overlay token show` prints the current token",
        root = RootDigest::from_bytes(*.root)
    )]
    ForeignToken { cluster: ClusterId, root: [u8; 32] },
    /// The token is not valid, or not any more.
    #[error(transparent)]
    Token(JoinTokenError),
    /// The role that the token names is not the role of its secret.
    #[error(
        "the join token is marked as a {claimed} token, but contains the secret of the {actual} \
         token{REMEDY}use the token exactly as `overlay token show` prints it"
    )]
    TokenRoleMismatch { actual: Role, claimed: Role },
    /// The clocks are so far apart that certificates would be refused.
    #[error(
        "the clocks of the joining host ({node}) and the manager ({manager}) are {apart} s \
         apart, and the limit is {tolerance} s{REMEDY}synchronise the clocks of both hosts, for \
         example with NTP",
        apart = node.abs_diff(*.manager).as_secs(),
        tolerance = crate::cluster::identity::certificate::CLOCK_TOLERANCE.as_secs()
    )]
    ClockSkew { node: Timestamp, manager: Timestamp },
    /// The certificate request is invalid.
    #[error("{0}")]
    InvalidCsr(String),
    /// The node has left the cluster in another role.
    #[error(
        "node {name} left the cluster as a {role} and cannot rejoin with a {wanted} \
         token{REMEDY}join with the {role} token, or first remove the node with `overlay node \
         rm` on a manager"
    )]
    RejoinRoleMismatch {
        name: NodeName,
        role: Role,
        wanted: Role,
    },
    /// The log refuses the node, for example because it was evicted, or because another node has
    /// its name or address.
    #[error(transparent)]
    Log(LogCommandError),
    /// The node that was asked is not a manager, and only managers admit nodes.
    #[error(
        "the node at this address is not a manager of the cluster{REMEDY}join with the address \
         of a manager"
    )]
    NotManager,
    /// The managers have no leader that could accept the command.
    #[error(
        "the managers cannot process the join request at the moment ({0}){REMEDY}try again, or \
         join through another manager"
    )]
    Unavailable(String),
    /// The manager has too many requests at once.
    #[error("the manager is busy{REMEDY}try again in a few seconds")]
    Busy,
}

impl JoinAdmissionError {
    /// Whether the same request may succeed later.
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Busy)
    }

    /// The refusal in words for the manager's log: which node was refused and why, and whether the
    /// operator should act.
    pub fn manager_log_message(&self, name: &NodeName) -> String {
        let advice = match self {
            Self::Token(JoinTokenError::Unknown) | Self::ForeignToken { .. } => {
                "; if you do not recognise this host, it is guessing tokens or using an old token"
            }
            Self::Log(_) => "; the host's join token is valid",
            Self::ClockSkew { .. } => {
                "; if other nodes are rejected for the same reason, this manager's clock is wrong"
            }
            _ => "",
        };
        format!("rejected a join request with the node name {name}: {self}{advice}")
    }
}

/// The hash by which a command of the managers' log names a token.
pub fn token_hash(token: &JoinToken, cluster: ClusterId) -> TokenHash {
    token.hash(cluster)
}
