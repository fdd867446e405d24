//! Checks a certificate, which proves the identity of a peer.
//!
//! A chain has one link: the node's certificate and a root of the [`TrustBundle`]. Only
//! certificates in the exact form that [`authority`](super::authority) issues are accepted:
//! Ed25519, one form of the frame (spare bits of a signature would let one certificate have two
//! hashes), and the three extensions that say what the key is for. Unknown extensions are ignored
//! unless they are critical. A certificate cannot say that its node was evicted, so the roster
//! decides about that ([`revocation`](super::revocation)).

#[cfg(test)]
mod tests;

use std::time::Duration;

use ed25519_dalek::{Signature, VerifyingKey};

use super::{
    Role,
    trust::{RootCertificate, RootDigest, TrustBundle},
    x509::{CertificatePurpose, X509},
};
use crate::{
    cluster::id::{ClusterId, NodeId},
    time::Timestamp,
};

pub use super::certificate_error::{CertificateError, MAX_LEN};

/// How far the clocks of two hosts may differ before certificates are refused because of it.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(5 * 60);

/// The content of a verified certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateIdentity {
    /// The hash of `key`.
    pub node: NodeId,
    /// The role at the time of issue. The role in the roster may differ.
    pub role: Role,
    pub cluster: ClusterId,
    pub key: VerifyingKey,
    /// The root that issued it.
    pub issuer: RootDigest,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl CertificateIdentity {
    /// Returns the identity if it is that of the node that was called.
    pub fn expect_node(self, expected: NodeId) -> Result<Self, CertificateError> {
        if self.node == expected {
            Ok(self)
        } else {
            Err(CertificateError::UnexpectedNode {
                expected,
                actual: self.node,
            })
        }
    }

    /// Returns the identity if the certificate has this role.
    pub fn expect_role(self, expected: Role) -> Result<Self, CertificateError> {
        if self.role == expected {
            Ok(self)
        } else {
            Err(CertificateError::UnexpectedRole {
                node: self.node,
                expected,
                actual: self.role,
            })
        }
    }

    fn is_expired(&self, now: Timestamp) -> bool {
        now > self.not_after.saturating_add(CLOCK_TOLERANCE)
    }
}

/// Verifies the certificate `der` at the time `now`, with [`CLOCK_TOLERANCE`]. The TLS handshake
/// must prove separately that the peer has the key.
pub fn verify(
    der: &[u8],
    trust: &TrustBundle,
    now: Timestamp,
) -> Result<CertificateIdentity, CertificateError> {
    let identity = verify_ignoring_expiry(der, trust, now)?;
    if identity.is_expired(now) {
        return Err(CertificateError::Expired {
            node: identity.node,
            ended: identity.not_after,
            now,
        });
    }
    Ok(identity)
}

/// Verifies a certificate that has expired and is valid otherwise. Its owner may only renew it, and
/// only as a member of the roster, which the caller must check.
///
/// A node that was off during a change of the root shows a certificate of a retired one. A manager
/// that accepts such a node without a token passes a bundle that still has that root.
pub fn verify_for_renewal(
    der: &[u8],
    trust: &TrustBundle,
    now: Timestamp,
) -> Result<CertificateIdentity, CertificateError> {
    let identity = verify_ignoring_expiry(der, trust, now)?;
    if identity.is_expired(now) {
        Ok(identity)
    } else {
        Err(CertificateError::NotExpired {
            node: identity.node,
            ends: identity.not_after,
        })
    }
}

/// Verifies the certificate of the manager at which a node joins. Of the roots that the manager
/// shows, only the one in the node's join token is trusted.
///
/// `roots` come from the peer, so at most [`super::trust::MAX_ROOTS`] of them are checked.
pub fn verify_pinned<'a>(
    der: &[u8],
    roots: impl IntoIterator<Item = &'a [u8]>,
    pin: RootDigest,
    now: Timestamp,
) -> Result<(TrustBundle, CertificateIdentity), CertificateError> {
    let root = roots
        .into_iter()
        .take(super::trust::MAX_ROOTS)
        .find(|root| RootDigest::from_der(root) == pin)
        .ok_or(CertificateError::PinMismatch { pin })?;
    let trust = TrustBundle::new(RootCertificate::from_der(root)?);
    let manager = match verify(der, &trust, now) {
        Err(CertificateError::UnknownIssuer { .. }) => Err(CertificateError::StalePin { pin }),
        verified => verified?.expect_role(Role::Manager),
    }?;
    Ok((trust, manager))
}

/// Whether the owner of the certificate's key has signed `message`, as a TLS handshake does to
/// prove the possession of the key. Nothing else in the certificate is checked here.
pub fn verify_possession(
    der: &[u8],
    message: &[u8],
    signature: &[u8],
) -> Result<(), CertificateError> {
    let signature = Signature::from_slice(signature).map_err(|_| CertificateError::KeyNotProven)?;
    unverified_key(der)?
        .verify_strict(message, &signature)
        .map_err(|_| CertificateError::KeyNotProven)
}

/// The key in a certificate, without any check of the certificate.
pub fn unverified_key(der: &[u8]) -> Result<VerifyingKey, CertificateError> {
    X509::parse(der).map(|certificate| certificate.key)
}

/// Checks everything except for the end of the certificate.
fn verify_ignoring_expiry(
    der: &[u8],
    trust: &TrustBundle,
    now: Timestamp,
) -> Result<CertificateIdentity, CertificateError> {
    let certificate = X509::parse(der)?;
    let ours = trust.cluster();
    let theirs = certificate.cluster()?;
    if theirs != ours {
        return Err(CertificateError::ForeignCluster { theirs, ours });
    }
    let root = trust
        .roots()
        .iter()
        .find(|root| root.is_issuer_of(&certificate))
        .ok_or_else(|| CertificateError::UnknownIssuer {
            issuer: certificate.issuer_key(),
        })?;
    let digest = root.digest();
    if !certificate.is_signed_by(root.key()) {
        return Err(CertificateError::Signature { root: digest });
    }
    certificate.expect_purpose(CertificatePurpose::Node)?;
    let (named, actual) = (certificate.node()?, NodeId::of(&certificate.key));
    if named != actual {
        return Err(CertificateError::NodeIdMismatch { named, actual });
    }
    let role = certificate.role()?;
    for begins in [root.not_before(), certificate.not_before] {
        if now.saturating_add(CLOCK_TOLERANCE) < begins {
            return Err(CertificateError::NotYetValid { begins, now });
        }
    }
    if now > root.not_after().saturating_add(CLOCK_TOLERANCE) {
        return Err(CertificateError::RootExpired {
            root: digest,
            ended: root.not_after(),
            now,
        });
    }
    Ok(CertificateIdentity {
        node: actual,
        role,
        cluster: ours,
        key: certificate.key,
        issuer: digest,
        not_before: certificate.not_before,
        not_after: certificate.not_after,
    })
}
