//! The messages for certificate renewal.
//!
//! A node with an expired certificate uses the dedicated renewal service defined here. A node with
//! a valid certificate sends [`MemberRequest::Renew`](super::member::MemberRequest::Renew) instead.

use overlay_cluster::{
    id::NodeId,
    identity::{Role, trust::TrustBundle},
    member_list::MemberListError,
};
use overlay_primitives::diagnostic::REMEDY;
use serde::{Deserialize, Serialize};

use super::message::ControlMessage;

/// The request of a member whose certificate has already expired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenewRequest {
    /// Requests a new certificate. `request` is a DER-encoded CSR.
    Renew { request: Vec<u8> },
}

impl ControlMessage for RenewRequest {
    const NAME: &'static str = "certificate renewal request";
    const MAX_LEN_BY_KIND: &'static [usize] = &[1024];
}

/// A renewed certificate and the currently trusted roots. The roots are included because they may
/// have changed while the node was offline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewedCertificate {
    /// The new DER-encoded certificate.
    pub certificate: Vec<u8>,
    pub trust: TrustBundle,
    /// The role in the new certificate, which is the node's current role in the member list.
    pub role: Role,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenewResponse {
    Renewed(Box<RenewedCertificate>),
    Rejected(CertificateRenewalError),
}

impl ControlMessage for RenewResponse {
    const NAME: &'static str = "certificate renewal response";
    const MAX_LEN_BY_KIND: &'static [usize] = &[32 * 1024, 4096];
}

/// The reason why a certificate renewal was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum CertificateRenewalError {
    /// The certificate request is invalid.
    #[error("{0}")]
    InvalidCsr(String),
    /// The CSR contains a key other than the requester's. A renewal cannot change the key.
    #[error(
        "node {node} requested a certificate for the key of node {other}: a node can renew only \
         its own certificate, and must join again to use a new key"
    )]
    KeyMismatch { node: NodeId, other: NodeId },
    /// The requester is not a current member of the cluster.
    #[error(transparent)]
    MemberList(MemberListError),
    /// The contacted node is not a manager, and only managers issue certificates.
    #[error(
        "the node that received the renewal request is not a manager{REMEDY}send the request to \
         a manager"
    )]
    NotManager,
    /// The manager's CA is temporarily unable to issue certificates.
    #[error("the manager cannot issue certificates at the moment ({0}){REMEDY}try another manager")]
    Unavailable(String),
}
