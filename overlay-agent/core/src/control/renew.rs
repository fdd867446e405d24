//! The renewal of a certificate. An expired one is renewed at a service of its own, a valid one by
//! a message between members.

use serde::{Deserialize, Serialize};

use super::message::ControlMessage;
use crate::{
    cluster::{
        id::NodeId,
        identity::{Role, trust::TrustBundle},
        member_list::MemberListError,
    },
    diagnostic::REMEDY,
};

/// The request of a member whose certificate has expired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenewRequest {
    /// DER of the certificate request.
    Renew { request: Vec<u8> },
}

impl ControlMessage for RenewRequest {
    const NAME: &'static str = "certificate renewal request";
    const MAX_LEN_BY_KIND: &'static [usize] = &[1024];
}

/// A new certificate and the present roots, because the node may have been off while they changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewedCertificate {
    /// DER.
    pub certificate: Vec<u8>,
    pub trust: TrustBundle,
    /// The role of the node in the roster, which is now that of the certificate.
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

/// Why a certificate is not renewed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum CertificateRenewalError {
    /// The certificate request is invalid.
    #[error("{0}")]
    InvalidCsr(String),
    /// The request has the key of another node, and a renewal keeps the key.
    #[error(
        "node {node} requested a certificate for the key of node {other}: a node can renew only \
         its own certificate, and must join again to use a new key"
    )]
    KeyMismatch { node: NodeId, other: NodeId },
    /// The node is not a member.
    #[error(transparent)]
    MemberList(MemberListError),
    /// The node that was asked is not a manager, and only managers issue certificates.
    #[error(
        "the node that received the renewal request is not a manager{REMEDY}send the request to \
         a manager"
    )]
    NotManager,
    /// The authority cannot issue certificates at the moment.
    #[error("the manager cannot issue certificates at the moment ({0}){REMEDY}try another manager")]
    Unavailable(String),
}
