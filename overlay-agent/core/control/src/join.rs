//! The messages of the join protocol.
//!
//! A node sends a join token and a certificate request. The manager responds with a certificate,
//! the trusted roots and the node's first view of the cluster.

use std::{fmt, net::IpAddr};

use overlay_cluster::{
    id::ClusterId,
    identity::{
        Role,
        authority::AuthorityError,
        csr::CertificateRequest,
        node_key::NodeKey,
        token::{JoinToken, TokenParseError},
        trust::{RootDigest, TrustBundle},
    },
    log::tokens::JoinTokenError,
    member::{Contact, ContactError},
    member_list::MemberListError,
    names::{Labels, NodeName},
    replicated::{
        error::LogCommandError,
        view::{ClusterView, ViewUpdate},
    },
};
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::message::ControlMessage;

/// The data that a node sends to a manager in order to join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinParams {
    pub token: JoinToken,
    /// The DER-encoded certificate request. See [`overlay_cluster::identity::csr`].
    pub request: Vec<u8>,
    pub name: NodeName,
    /// The node's VTEPs, control address and software version.
    pub contact: Contact,
    pub labels: Labels,
    /// The time on the joining host's clock, with which the manager detects clock skew.
    pub clock: Timestamp,
}

/// The key, name, addresses and labels of the local host, from which a join request is built.
#[derive(Debug, Clone)]
pub struct JoiningNode<'a> {
    pub key: &'a NodeKey,
    pub name: NodeName,
    pub contact: Contact,
    pub labels: Labels,
}

/// An error from building a join request locally, before any manager is contacted.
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
    /// Builds a join request. `clock` is the current time on this host.
    ///
    /// Whitespace around `token` is ignored, because the token comes from a file or a command line.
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

/// A Kubernetes service account token, which proves on which Node the joining agent runs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityToken(Zeroizing<String>);

impl IdentityToken {
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for IdentityToken {
    fn from(text: String) -> Self {
        Self(Zeroizing::new(text))
    }
}

impl fmt::Debug for IdentityToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IdentityToken(…)")
    }
}

/// The message that a joining node sends to a manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinRequest {
    Join(Box<JoinParams>),
    /// Sent only by a host whose Kubernetes Node has no address. Release 0.4 rejects this kind.
    JoinWithIdentity(Box<JoinParams>, IdentityToken),
}

impl ControlMessage for JoinRequest {
    const NAME: &'static str = "join request";
    const MAX_LEN_BY_KIND: &'static [usize] = &[16 * 1024, 24 * 1024];
}

/// The credentials and initial state that a node receives when its join is accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// The node's DER-encoded certificate. It is signed directly by a root in `trust`, so there are
    /// no intermediate certificates.
    pub certificate: Vec<u8>,
    pub trust: TrustBundle,
    pub cluster: ClusterId,
    pub index: PeerIndex,
    /// The role that the join token granted.
    pub role: Role,
    pub view: ClusterView,
}

/// The manager's response to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinResponse {
    Joined(Box<JoinGrant>),
    Rejected(Box<JoinAdmissionError>),
}

impl ControlMessage for JoinResponse {
    const NAME: &'static str = "join response";
    const MAX_LEN_BY_KIND: &'static [usize] = &[ViewUpdate::MAX_LEN + 64 * 1024, 64 * 1024];
}

/// The reason why a manager rejected a join.
///
/// The `Display` text is written for the operator of the joining node.
/// [`JoinAdmissionError::manager_log_message`] provides the text that the manager logs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum JoinAdmissionError {
    /// The token pins a root CA that this cluster does not trust.
    #[error(
        "the join token refers to root CA {root}, which cluster {cluster} does not \
         trust{REMEDY}use a token of the cluster that this manager belongs to; if the root CA \
         was rotated, `overlay token show` prints the current token",
        root = RootDigest::from_bytes(*.root)
    )]
    ForeignToken { cluster: ClusterId, root: [u8; 32] },
    /// The token's secret is unknown or has expired.
    #[error(transparent)]
    Token(JoinTokenError),
    /// The token's role letter does not match the role that its secret grants.
    #[error(
        "the join token is marked as a {claimed} token, but contains the secret of the {actual} \
         token{REMEDY}use the token exactly as `overlay token show` prints it"
    )]
    TokenRoleMismatch { actual: Role, claimed: Role },
    /// The clocks of the node and the manager differ so much that certificates would be rejected.
    #[error(
        "the clocks of the joining host ({node}) and the manager ({manager}) are {apart} s \
         apart, and the limit is {tolerance} s{REMEDY}synchronise the clocks of both hosts, for \
         example with NTP",
        apart = node.abs_diff(*.manager).as_secs(),
        tolerance = overlay_cluster::identity::certificate::CLOCK_TOLERANCE.as_secs()
    )]
    ClockSkew { node: Timestamp, manager: Timestamp },
    /// The certificate request is invalid.
    #[error("{0}")]
    InvalidCsr(String),
    /// The node is rejoining after it left the cluster, and the token grants a different role than
    /// the node had before.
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
    /// The cluster state does not allow the join, for example because the node was evicted or
    /// another node uses its name or address.
    #[error(transparent)]
    Log(LogCommandError),
    /// The contacted node is not a manager, and only managers can admit nodes.
    #[error(
        "the node at this address is not a manager of the cluster{REMEDY}join with the address \
         of a manager"
    )]
    NotManager,
    /// The managers have no leader that could commit the join.
    #[error(
        "the managers cannot process the join request at the moment ({0}){REMEDY}try again, or \
         join through another manager"
    )]
    Unavailable(String),
    /// The manager is handling too many concurrent requests.
    #[error("the manager is busy{REMEDY}try again in a few seconds")]
    Busy,
}

impl JoinAdmissionError {
    /// Returns whether retrying the same request later may succeed.
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Busy)
    }

    /// Returns whether the cluster has banned the node's key.
    pub const fn is_eviction(&self) -> bool {
        matches!(
            self,
            Self::Log(LogCommandError::MemberList(MemberListError::Evicted { .. }))
        )
    }

    /// Returns the message that the manager logs for this rejection. It includes the node's name,
    /// the reason and, where useful, advice for the manager's operator.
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

/// The origin of a join request, as the manager sees it.
#[derive(Debug, Clone, Copy)]
pub struct JoinSource {
    pub address: IpAddr,
    /// Whether the cluster spans NAT. An address then identifies no host, because the sites can
    /// reuse private ranges and several hosts can share a public address.
    pub spans_sites: bool,
}
