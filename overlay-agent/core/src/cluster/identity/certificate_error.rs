//! Why a certificate is refused.

use super::{Role, root_digest::RootDigest};
use crate::{
    cluster::id::{ClusterId, NodeId},
    diagnostic::REMEDY,
    time::Timestamp,
};

/// Longest certificate that is read. An issued one has about 600 bytes.
pub const MAX_LEN: usize = 4096;

/// Why a certificate is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The certificate is longer than any issued one.
    #[error("the certificate is too large: {len} bytes, and the limit is {MAX_LEN}")]
    TooLong {
        /// Its length in bytes.
        len: usize,
    },
    /// The certificate does not have the one form in which certificates are issued: its algorithm,
    /// encoding, name or extensions differ.
    #[error("the certificate is not a valid overlay cluster certificate: {what}")]
    Malformed {
        /// The part that differs from the issued form.
        what: &'static str,
    },
    /// The certificate has a critical extension that is not known here (RFC 5280 section 4.2).
    #[error(
        "the certificate has the critical extension {oid}, which this release does not \
         support{REMEDY}upgrade this node"
    )]
    CriticalExtension {
        /// The extension's object identifier.
        oid: String,
    },
    /// The certificate belongs to another cluster.
    #[error("the certificate belongs to cluster {theirs}, but this node belongs to cluster {ours}")]
    ForeignCluster {
        /// The cluster in the certificate. It is not proven if no root is known for it.
        theirs: ClusterId,
        /// The cluster of the trusted roots.
        ours: ClusterId,
    },
    /// The certificate names this cluster, but the root that issued it is not trusted, or not any
    /// more.
    #[error(
        "the certificate was issued by root CA {issuer}, which this cluster does not trust: the \
         CA was retired, or this node has not received it yet{REMEDY}if a node was down while \
         the root CA was rotated, join that node again"
    )]
    UnknownIssuer {
        /// The key of the issuer, as the certificate names it.
        issuer: String,
    },
    /// The certificate names a root that did not sign it.
    #[error(
        "the certificate is not signed by its stated issuer, root CA {root}: the certificate is \
         forged or corrupt"
    )]
    Signature {
        /// The root.
        root: RootDigest,
    },
    /// The node id is not the hash of the key.
    #[error("the certificate is for node {named}, but contains the key of node {actual}")]
    NodeIdMismatch {
        /// The node in the subject.
        named: NodeId,
        /// The node of the key.
        actual: NodeId,
    },
    /// The certificate has expired.
    #[error(
        "the certificate of node {node} expired on {}, and the clock of this host shows \
         {}{REMEDY}set the clock if it is wrong; otherwise the node renews its certificate as \
         soon as it reaches a manager",
        .ended, .now
    )]
    Expired {
        /// The owner of the certificate.
        node: NodeId,
        /// When it ended.
        ended: Timestamp,
        /// This host's time.
        now: Timestamp,
    },
    /// The certificate begins in the future. A certificate begins before it is issued, so a clock
    /// is wrong.
    #[error(
        "the certificate is not valid yet: the clock of this host shows {}, but the certificate \
         is valid from {}{REMEDY}set the clock of this host or of the manager that issued the \
         certificate",
        .now, .begins
    )]
    NotYetValid {
        /// When it begins.
        begins: Timestamp,
        /// This host's time.
        now: Timestamp,
    },
    /// The root has expired, which managers prevent by replacing it years before.
    #[error(
        "root CA {root} expired on {}, and the clock of this host shows {}{REMEDY}set the clock \
         if it is wrong, or replace the root CA",
        .ended, .now
    )]
    RootExpired {
        /// The root.
        root: RootDigest,
        /// When it ended.
        ended: Timestamp,
        /// This host's time.
        now: Timestamp,
    },
    /// The certificate is still valid, but was used for the renewal of an expired one.
    #[error(
        "the certificate of node {node} has not expired (it is valid until {}), so the node must \
         renew it over an authenticated connection",
        .ends
    )]
    NotExpired {
        /// The owner of the certificate.
        node: NodeId,
        /// When it ends.
        ends: Timestamp,
    },
    /// Another node answered than the one that was called.
    #[error(
        "expected to reach node {expected}, but node {actual} responded: the address has moved \
         to a different node, or traffic is being redirected"
    )]
    UnexpectedNode {
        /// The node that was called.
        expected: NodeId,
        /// The node that answered.
        actual: NodeId,
    },
    /// The peer has another role than the one that is needed.
    #[error("node {node} is a {actual}, but this operation requires a {expected}")]
    UnexpectedRole {
        /// The peer.
        node: NodeId,
        /// The role that is needed.
        expected: Role,
        /// The role in the certificate.
        actual: Role,
    },
    /// The peer shows a certificate without having its key.
    #[error("the peer does not have the private key of the certificate that it presented")]
    KeyNotProven,
    /// The manager belongs to the cluster of the join token, but the root of that cluster has
    /// changed since.
    #[error(
        "the join token refers to root CA {pin}, which no longer issues the certificates of this \
         cluster's managers{REMEDY}get the current token with `overlay token show` on a manager"
    )]
    StalePin {
        /// The digest in the token.
        pin: RootDigest,
    },
    /// The manager has shown no root that the join token names.
    #[error(
        "the manager does not belong to the cluster of the join token: it did not present a root \
         CA with the digest {pin}{REMEDY}check that the token is for this cluster, that it was \
         printed after the last CA rotation, and that the manager's address is correct"
    )]
    PinMismatch {
        /// The digest in the token.
        pin: RootDigest,
    },
}
