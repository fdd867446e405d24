//! The errors of certificate parsing and verification.

use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};

use super::{Role, root_digest::RootDigest};
use crate::id::{ClusterId, NodeId};

/// Maximum accepted length of a certificate, in bytes. The cluster's certificates have about 600
/// bytes.
pub const MAX_LEN: usize = 4096;

/// The reason why a certificate was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The certificate is longer than [`MAX_LEN`].
    #[error("the certificate is too large: {len} bytes, and the limit is {MAX_LEN}")]
    TooLong {
        /// The certificate's length in bytes.
        len: usize,
    },
    /// The certificate's algorithm, encoding, subject or extensions differ from those that the
    /// cluster's CA issues.
    #[error("the certificate is not a valid overlay cluster certificate: {what}")]
    Malformed {
        /// A description of the defect.
        what: &'static str,
    },
    /// The certificate has a critical extension that this release does not support (RFC 5280
    /// section 4.2).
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
        /// The cluster id in the certificate. It is unverified, because this node has no root of
        /// that cluster.
        theirs: ClusterId,
        /// The id of this node's cluster.
        ours: ClusterId,
    },
    /// The certificate claims to belong to this cluster, but its issuer is not among the trusted
    /// roots.
    #[error(
        "the certificate was issued by root CA {issuer}, which this cluster does not trust: the \
         CA was retired, or this node has not received it yet"
    )]
    UnknownIssuer {
        /// The hash of the issuer's key, taken from the certificate's issuer name.
        issuer: String,
    },
    /// The certificate's signature does not verify against the root that it claims as its issuer.
    #[error(
        "the certificate is not signed by its stated issuer, root CA {root}: the certificate is \
         forged or corrupt"
    )]
    Signature {
        /// The root that the certificate claims as its issuer.
        root: RootDigest,
    },
    /// The node id in the subject is not the hash of the certificate's public key.
    #[error("the certificate is for node {named}, but contains the key of node {actual}")]
    NodeIdMismatch {
        /// The node id in the certificate's subject.
        named: NodeId,
        /// The node id derived from the certificate's public key.
        actual: NodeId,
    },
    /// The certificate's `notAfter` time has passed by more than the clock tolerance.
    #[error(
        "the certificate of node {node} expired on {}, and the clock of this host shows \
         {}{REMEDY}set the clock if it is wrong; otherwise the node renews its certificate as \
         soon as it reaches a manager",
        .ended, .now
    )]
    Expired {
        /// The node that the certificate belongs to.
        node: NodeId,
        /// The time at which the certificate expired.
        ended: Timestamp,
        /// The current time on this host.
        now: Timestamp,
    },
    /// The certificate's validity starts in the future. Certificates are backdated, so the clock of
    /// this host or of the issuer must be wrong.
    #[error(
        "the certificate is not valid yet: the clock of this host shows {}, but the certificate \
         is valid from {}{REMEDY}set the clock of this host or of the manager that issued the \
         certificate",
        .now, .begins
    )]
    NotYetValid {
        /// The time at which the certificate becomes valid.
        begins: Timestamp,
        /// The current time on this host.
        now: Timestamp,
    },
    /// The issuing root certificate has expired. Managers normally replace a root years before it
    /// expires.
    #[error(
        "root CA {root} expired on {}, and the clock of this host shows {}{REMEDY}set the clock \
         if it is wrong, or replace the root CA",
        .ended, .now
    )]
    RootExpired {
        root: RootDigest,
        /// The time at which the root certificate expired.
        ended: Timestamp,
        /// The current time on this host.
        now: Timestamp,
    },
    /// A certificate that is still valid was presented to the renewal service for expired
    /// certificates.
    #[error(
        "the certificate of node {node} has not expired (it is valid until {}), so the node must \
         renew it over an authenticated connection",
        .ends
    )]
    NotExpired {
        /// The node that the certificate belongs to.
        node: NodeId,
        /// The time at which the certificate expires.
        ends: Timestamp,
    },
    /// The peer is not the node that this node tried to connect to.
    #[error(
        "expected to reach node {expected}, but node {actual} responded: the address has moved \
         to a different node, or traffic is being redirected"
    )]
    UnexpectedNode {
        /// The node that this node tried to connect to.
        expected: NodeId,
        /// The node that responded.
        actual: NodeId,
    },
    /// The peer does not have the role that the operation requires.
    #[error("node {node} is a {actual}, but this operation requires a {expected}")]
    UnexpectedRole {
        node: NodeId,
        /// The role that the operation requires.
        expected: Role,
        /// The role in the peer's certificate.
        actual: Role,
    },
    /// The peer failed to prove that it holds the private key of its certificate.
    #[error("the peer does not have the private key of the certificate that it presented")]
    KeyNotProven,
    /// The manager presented the root that the join token pins, but its certificate comes from a
    /// different root. The CA was rotated after the token was created.
    #[error(
        "the join token refers to root CA {pin}, which no longer issues the certificates of this \
         cluster's managers{REMEDY}get the current token with `overlay token show` on a manager"
    )]
    StalePin {
        /// The root certificate digest from the join token.
        pin: RootDigest,
    },
    /// None of the root certificates that the manager presented matches the join token.
    #[error(
        "the manager does not belong to the cluster of the join token: it did not present a root \
         CA with the digest {pin}{REMEDY}check that the token is for this cluster, that it was \
         printed after the last CA rotation, and that the manager's address is correct"
    )]
    PinMismatch {
        /// The root certificate digest from the join token.
        pin: RootDigest,
    },
}
