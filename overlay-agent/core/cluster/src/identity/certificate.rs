//! Verifies the certificates with which peers prove their identity.
//!
//! A node certificate must be signed directly by a root in the [`TrustBundle`], unless the member
//! list vouches for its key ([`verify_member`]). It must also have exactly the form that
//! [`authority`](super::authority) issues:
//!
//! - an Ed25519 key and signature,
//! - the canonical outer DER encoding, because unused signature bits would give one certificate two
//!   hashes,
//! - the basic constraints, key usage and extended key usage extensions.
//!
//! Unknown extensions are ignored unless they are critical. Evicted nodes are not detected here:
//! [`revocation`](super::revocation) checks the member list for that.

#[cfg(test)]
mod tests;

use std::time::Duration;

use ed25519_dalek::{Signature, VerifyingKey};
use overlay_primitives::time::Timestamp;

use super::{
    Role,
    trust::{RootCertificate, RootDigest, TrustBundle},
    x509::{CertificatePurpose, X509},
};
use crate::id::{ClusterId, NodeId};

pub use super::certificate_error::{CertificateError, MAX_LEN};

/// The clock skew between hosts that is tolerated when a certificate's validity period is checked.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(5 * 60);

/// The identity and validity period from a verified certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateIdentity {
    /// The node's id, which is the hash of `key`.
    pub node: NodeId,
    /// The node's role when the certificate was issued. Its current role in the member list may
    /// differ.
    pub role: Role,
    pub cluster: ClusterId,
    pub key: VerifyingKey,
    /// The digest of the root certificate that issued this certificate. `None` if the issuer is not a
    /// trusted root, in which case only `node` and `key` are authentic.
    pub issuer: Option<RootDigest>,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl CertificateIdentity {
    /// Fails unless the certificate belongs to the node `expected`.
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

    /// Fails unless the certificate has the role `expected`.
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

    /// Whether [`verify`] would still accept the certificate from which this identity was read. This
    /// checks only what can change: the trusted roots and the time.
    pub fn is_still_valid(&self, trust: &TrustBundle, now: Timestamp) -> bool {
        let mut roots = trust.roots().iter();
        let root = roots.find(|root| Some(root.digest()) == self.issuer);
        trust.cluster() == self.cluster
            && root.is_some_and(|root| check_time(Some(root), self.not_before, now).is_ok())
            && !self.is_expired(now)
    }

    fn expect_unexpired(self, now: Timestamp) -> Result<Self, CertificateError> {
        if self.is_expired(now) {
            return Err(CertificateError::Expired {
                node: self.node,
                ended: self.not_after,
                now,
            });
        }
        Ok(self)
    }

    fn is_expired(&self, now: Timestamp) -> bool {
        now > self.not_after.saturating_add(CLOCK_TOLERANCE)
    }
}

/// Verifies a DER-encoded certificate at the time `now`, allowing for [`CLOCK_TOLERANCE`].
///
/// This does not prove that the peer holds the private key. The TLS handshake must do that.
pub fn verify(
    der: &[u8],
    trust: &TrustBundle,
    now: Timestamp,
) -> Result<CertificateIdentity, CertificateError> {
    verify_ignoring_expiry(der, trust, Issuers::Trusted, now)?.expect_unexpired(now)
}

/// Like [`verify`], but also accepts a certificate whose issuer is not in `trust`. The caller must
/// check that the holder is in the member list.
///
/// A node ID is the hash of the node's key, so the member list identifies a member without a CA.
/// Two members therefore authenticate each other even if one of them has missed a change of root,
/// or was reverted to a state from before that change.
pub fn verify_member(
    der: &[u8],
    trust: &TrustBundle,
    now: Timestamp,
) -> Result<CertificateIdentity, CertificateError> {
    verify_ignoring_expiry(der, trust, Issuers::Any, now)?.expect_unexpired(now)
}

/// Verifies a certificate that [`verify_member`] rejects only because it has expired. An unexpired
/// certificate is rejected.
///
/// The caller must allow the holder nothing but renewal, and must check that the holder is in the
/// member list.
pub fn verify_for_renewal(
    der: &[u8],
    trust: &TrustBundle,
    now: Timestamp,
) -> Result<CertificateIdentity, CertificateError> {
    let identity = verify_ignoring_expiry(der, trust, Issuers::Any, now)?;
    if identity.is_expired(now) {
        Ok(identity)
    } else {
        Err(CertificateError::NotExpired {
            node: identity.node,
            ends: identity.not_after,
        })
    }
}

/// Verifies the certificate of the manager through which this node is joining.
///
/// Among the `roots` that the manager presents, only the one that matches `pin` from the join token
/// is trusted. The list is untrusted input, so at most [`super::trust::MAX_ROOTS`] entries are
/// examined.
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

/// Verifies that `message` was signed with the certificate's key, which is how a TLS handshake
/// proves possession of the key. The certificate itself is not verified.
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

/// Extracts the public key from a certificate without verifying the certificate.
pub fn unverified_key(der: &[u8]) -> Result<VerifyingKey, CertificateError> {
    X509::parse(der).map(|certificate| certificate.key)
}

/// Extracts the role from a certificate without verifying the certificate.
pub fn unverified_role(der: &[u8]) -> Result<Role, CertificateError> {
    X509::parse(der)?.role()
}

/// The issuers that a verification accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Issuers {
    Trusted,
    Any,
}

/// Performs all checks of [`verify`] except for the expiry of the node certificate.
fn verify_ignoring_expiry(
    der: &[u8],
    trust: &TrustBundle,
    issuers: Issuers,
    now: Timestamp,
) -> Result<CertificateIdentity, CertificateError> {
    let certificate = X509::parse(der)?;
    let ours = trust.cluster();
    let theirs = certificate.cluster()?;
    if theirs != ours {
        return Err(CertificateError::ForeignCluster { theirs, ours });
    }
    let mut roots = trust.roots().iter();
    let root = roots.find(|root| root.is_issuer_of(&certificate));
    match root {
        Some(root) if !certificate.is_signed_by(root.key()) => {
            let root = root.digest();
            return Err(CertificateError::Signature { root });
        }
        None if issuers == Issuers::Trusted => {
            let issuer = certificate.issuer_key();
            return Err(CertificateError::UnknownIssuer { issuer });
        }
        Some(_) | None => {}
    }
    certificate.expect_purpose(CertificatePurpose::Node)?;
    let (named, actual) = (certificate.node()?, NodeId::of(&certificate.key));
    if named != actual {
        return Err(CertificateError::NodeIdMismatch { named, actual });
    }
    let role = certificate.role()?;
    check_time(root, certificate.not_before, now)?;
    Ok(CertificateIdentity {
        node: actual,
        role,
        cluster: ours,
        key: certificate.key,
        issuer: root.map(RootCertificate::digest),
        not_before: certificate.not_before,
        not_after: certificate.not_after,
    })
}

/// Checks that `root`, if known, is valid at `now`, and that a certificate's validity period has
/// begun.
fn check_time(
    root: Option<&RootCertificate>,
    not_before: Timestamp,
    now: Timestamp,
) -> Result<(), CertificateError> {
    for begins in root
        .map(RootCertificate::not_before)
        .into_iter()
        .chain([not_before])
    {
        if now.saturating_add(CLOCK_TOLERANCE) < begins {
            return Err(CertificateError::NotYetValid { begins, now });
        }
    }
    if let Some(root) = root
        && now > root.not_after().saturating_add(CLOCK_TOLERANCE)
    {
        return Err(CertificateError::RootExpired {
            root: root.digest(),
            ended: root.not_after(),
            now,
        });
    }
    Ok(())
}
