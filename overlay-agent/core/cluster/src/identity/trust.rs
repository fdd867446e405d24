//! The root CA certificates that a cluster's nodes trust.
//!
//! Normally there is one root, and during a CA rotation there are two. A rotation has three steps,
//! each of which is a Raft log entry:
//!
//! 1. [`TrustBundle::introduce`]: all nodes start trusting the new root. The old root still issues
//!    certificates.
//! 2. [`TrustBundle::promote`]: the new root starts issuing. Nodes renew their certificates within
//!    about an hour ([`renewal`](super::renewal)). The join tokens are regenerated, because they
//!    pin the root.
//! 3. [`TrustBundle::retire`]: the old root is removed, once every member has a certificate from
//!    the new root.
//!
//! A member that misses these steps catches up, because
//! [members accept each other by their keys](super::certificate::verify_member).

use std::fmt;

use ed25519_dalek::VerifyingKey;
use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};
use serde::{Deserialize, Serialize};

use super::{
    certificate_error::CertificateError,
    x509::{CertificatePurpose, X509},
};
use crate::id::ClusterId;

pub use super::root_digest::{RootDigest, RootDigestError};

/// Maximum number of simultaneously trusted roots: the old root, the new root, and one from an
/// abandoned rotation.
pub const MAX_ROOTS: usize = 3;

/// A well-formed root certificate with a valid self-signature.
///
/// This alone does not prove that the certificate is the cluster's root. Its digest must also match
/// a trusted value.
#[derive(Clone, PartialEq, Eq)]
pub struct RootCertificate {
    der: Vec<u8>,
    digest: RootDigest,
    /// The DER-encoded subject name.
    subject: Vec<u8>,
    cluster: ClusterId,
    key: VerifyingKey,
    not_before: Timestamp,
    not_after: Timestamp,
}

impl RootCertificate {
    pub fn from_der(der: &[u8]) -> Result<Self, CertificateError> {
        let certificate = X509::parse(der)?;
        certificate.expect_purpose(CertificatePurpose::Authority)?;
        let digest = RootDigest::from_der(der);
        if !certificate.is_signed_by(&certificate.key) {
            return Err(CertificateError::Signature { root: digest });
        }
        Ok(Self {
            der: der.to_vec(),
            digest,
            subject: certificate.raw_subject().to_vec(),
            cluster: certificate.cluster()?,
            key: certificate.key,
            not_before: certificate.not_before,
            not_after: certificate.not_after,
        })
    }

    pub fn der(&self) -> &[u8] {
        &self.der
    }

    pub const fn digest(&self) -> RootDigest {
        self.digest
    }

    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub const fn key(&self) -> &VerifyingKey {
        &self.key
    }

    pub const fn not_before(&self) -> Timestamp {
        self.not_before
    }

    pub const fn not_after(&self) -> Timestamp {
        self.not_after
    }

    pub(super) fn is_issuer_of(&self, certificate: &X509<'_>) -> bool {
        certificate.raw_issuer() == self.subject
    }
}

impl fmt::Debug for RootCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "RootCertificate({} of cluster {})",
            self.digest, self.cluster
        )
    }
}

/// An error from changing or loading the set of trusted roots.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// The bundle already has [`MAX_ROOTS`] roots.
    #[error(
        "the cluster already trusts the maximum of {MAX_ROOTS} root CAs{REMEDY}retire one of \
         them first"
    )]
    Full,
    /// The root belongs to another cluster.
    #[error("root CA {root} belongs to cluster {theirs}, not to cluster {ours}")]
    ForeignRoot {
        root: RootDigest,
        /// The cluster that the rejected root belongs to.
        theirs: ClusterId,
        /// The cluster that the trusted roots belong to.
        ours: ClusterId,
    },
    /// The root is not in the bundle.
    #[error("root CA {root} is not trusted{REMEDY}add it to the trusted root CAs first")]
    Unknown { root: RootDigest },
    /// The root currently issues certificates, so it cannot be retired.
    #[error(
        "cannot retire root CA {root}, because it issues the certificates of this \
         cluster{REMEDY}promote another root CA first"
    )]
    ActiveIssuer { root: RootDigest },
    /// A root certificate in a stored bundle is corrupt.
    #[error("a stored root CA certificate is corrupt: {0}")]
    Root(#[from] CertificateError),
    /// A stored bundle has duplicate roots, or its issuer index is out of range.
    #[error(
        "the stored list of root CAs is corrupt: it has {roots} entries, and the index of the \
         issuing CA is {issuer}"
    )]
    CorruptBundle {
        /// The number of roots in the stored bundle.
        roots: usize,
        /// The stored index of the issuing root.
        issuer: usize,
    },
}

/// The root certificates that a cluster trusts. The bundle is never empty, and exactly one of its
/// roots issues certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredTrustBundle", into = "StoredTrustBundle")]
pub struct TrustBundle {
    roots: Vec<RootCertificate>,
    issuer: usize,
    /// The time at which the issuing root was promoted.
    promoted_at: Timestamp,
}

impl TrustBundle {
    /// Creates a bundle with a single root, for a new cluster or a joining node.
    pub fn new(root: RootCertificate) -> Self {
        Self {
            promoted_at: root.not_before,
            roots: vec![root],
            issuer: 0,
        }
    }

    pub fn cluster(&self) -> ClusterId {
        self.issuer().cluster
    }

    pub fn roots(&self) -> &[RootCertificate] {
        &self.roots
    }

    /// Returns the root that currently issues certificates.
    pub fn issuer(&self) -> &RootCertificate {
        &self.roots[self.issuer]
    }

    /// Returns the time at which the issuing root was promoted, according to the Raft log.
    pub const fn promoted_at(&self) -> Timestamp {
        self.promoted_at
    }

    pub fn get(&self, root: RootDigest) -> Option<&RootCertificate> {
        self.roots.iter().find(|it| it.digest == root)
    }

    /// Adds a trusted root. Does nothing if the root is already trusted.
    pub fn introduce(&mut self, root: RootCertificate) -> Result<(), TrustError> {
        if root.cluster != self.cluster() {
            return Err(TrustError::ForeignRoot {
                root: root.digest,
                theirs: root.cluster,
                ours: self.cluster(),
            });
        }
        if self.get(root.digest).is_some() {
            return Ok(());
        }
        if self.roots.len() == MAX_ROOTS {
            return Err(TrustError::Full);
        }
        self.roots.push(root);
        Ok(())
    }

    /// Switches certificate issuance to a trusted root. Does nothing if that root is already the
    /// issuer.
    pub fn promote(&mut self, root: RootDigest, now: Timestamp) -> Result<(), TrustError> {
        let issuer = self.index_of(root)?;
        if issuer != self.issuer {
            self.issuer = issuer;
            self.promoted_at = now;
        }
        Ok(())
    }

    /// Removes a trusted root.
    pub fn retire(&mut self, root: RootDigest) -> Result<(), TrustError> {
        let index = self.index_of(root)?;
        if index == self.issuer {
            return Err(TrustError::ActiveIssuer { root });
        }
        self.roots.remove(index);
        if index < self.issuer {
            self.issuer -= 1;
        }
        Ok(())
    }

    fn index_of(&self, root: RootDigest) -> Result<usize, TrustError> {
        self.roots
            .iter()
            .position(|it| it.digest == root)
            .ok_or(TrustError::Unknown { root })
    }
}

/// The serialized form of a [`TrustBundle`], used on disk and on the wire.
#[derive(Clone, Serialize, Deserialize)]
struct StoredTrustBundle {
    roots: Vec<Vec<u8>>,
    issuer: usize,
    promoted: Timestamp,
}

impl From<TrustBundle> for StoredTrustBundle {
    fn from(bundle: TrustBundle) -> Self {
        Self {
            roots: bundle.roots.into_iter().map(|root| root.der).collect(),
            issuer: bundle.issuer,
            promoted: bundle.promoted_at,
        }
    }
}

impl TryFrom<StoredTrustBundle> for TrustBundle {
    type Error = TrustError;

    fn try_from(stored: StoredTrustBundle) -> Result<Self, TrustError> {
        let StoredTrustBundle {
            roots,
            issuer,
            promoted,
        } = stored;
        if issuer >= roots.len() {
            return Err(TrustError::CorruptBundle {
                roots: roots.len(),
                issuer,
            });
        }
        let mut bundle = Self::new(RootCertificate::from_der(&roots[issuer])?);
        bundle.promoted_at = promoted;
        // Preserve the stored order, so that decoding and re-encoding a bundle yields the same
        // bytes.
        let mut ordered = Vec::new();
        for der in &roots {
            let root = RootCertificate::from_der(der)?;
            bundle.introduce(root.clone())?;
            ordered.push(root);
        }
        if bundle.roots.len() != ordered.len() {
            return Err(TrustError::CorruptBundle {
                roots: ordered.len(),
                issuer,
            });
        }
        bundle.roots = ordered;
        bundle.issuer = issuer;
        Ok(bundle)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::identity::{
        Role,
        certificate::{self, verify},
        testing::{DAY, NOW, Pki, bit_flips, issue, mutations},
    };

    #[test]
    fn root_digest_is_the_hash_of_its_der() {
        let root = Pki::new(1).authority.root().clone();
        assert_eq!(RootDigest::from_der(root.der()), root.digest());
        assert_eq!(root.digest().to_string().parse(), Ok(root.digest()));
        let error = "00".parse::<RootDigest>().expect_err("invalid digest");
        assert!(
            error
                .to_string()
                .starts_with("`00` is not a valid root CA digest")
        );
    }

    #[test]
    fn bit_flips_in_a_root_are_rejected() {
        // The flipped bits include the unused-bit count of the signature's BIT STRING. Most parsers
        // ignore that field, which would allow one root to have two digests.
        let root = Pki::new(1).authority.root().clone();
        for (bit, changed) in bit_flips(root.der()) {
            assert!(RootCertificate::from_der(&changed).is_err(), "bit {bit}");
        }
        for changed in mutations(root.der(), 1) {
            assert!(changed == root.der() || RootCertificate::from_der(&changed).is_err());
        }
    }

    #[test]
    fn node_certificate_is_rejected_as_root() {
        let pki = Pki::new(1);
        let error = RootCertificate::from_der(&pki.issue(&pki.node_key(1), Role::Manager));
        assert!(
            matches!(error, Err(CertificateError::Malformed { what }) if what.contains("not a root"))
        );
    }

    #[test]
    fn both_roots_are_trusted_during_rotation() {
        let mut pki = Pki::new(1);
        let (key, later) = (pki.node_key(1), NOW.saturating_add(DAY));
        let (old, next) = (pki.trust.issuer().clone(), pki.next_authority(2));
        let by_old = pki.issue(&key, Role::Worker);
        let by_next = issue(&next, &key, Role::Worker, later);
        let good = |trust: &TrustBundle, der: &[u8]| verify(der, trust, later).is_ok();
        assert!(good(&pki.trust, &by_old) && !good(&pki.trust, &by_next));
        assert!(matches!(
            verify(&by_next, &pki.trust, later),
            Err(CertificateError::UnknownIssuer { issuer }) if issuer.len() == 32
        ));

        let next = next.root().clone();
        pki.trust.introduce(next.clone()).expect("trusted");
        assert_eq!(pki.trust.issuer(), &old);
        assert!(good(&pki.trust, &by_old) && good(&pki.trust, &by_next));
        let premature = pki.trust.retire(old.digest());
        assert_eq!(
            premature,
            Err(TrustError::ActiveIssuer { root: old.digest() })
        );

        pki.trust.promote(next.digest(), later).expect("known");
        assert_eq!(
            (pki.trust.issuer(), pki.trust.promoted_at()),
            (&next, later)
        );
        assert!(good(&pki.trust, &by_old) && good(&pki.trust, &by_next));

        let with_both = pki.trust.clone();
        pki.trust.retire(old.digest()).expect("retired");
        assert_eq!(pki.trust.issuer(), &next);
        assert!(!good(&pki.trust, &by_old) && good(&pki.trust, &by_next));
        // A node that was offline during the rotation can renew, even if its root is retired.
        let much_later = NOW.saturating_add(100 * DAY);
        let renewal = |trust| certificate::verify_for_renewal(&by_old, trust, much_later);
        assert_eq!(renewal(&pki.trust).expect("expired").issuer, None);
        assert_eq!(renewal(&with_both).expect("expired").node, key.node_id());
    }

    #[test]
    fn trust_bundle_changes_are_idempotent_and_root_count_is_bounded() {
        let mut pki = Pki::new(1);
        let first = pki.trust.issuer().digest();
        let roots: Vec<_> = (2..5)
            .map(|seed| pki.next_authority(seed).root().clone())
            .collect();
        let unknown = roots[0].digest();
        assert_eq!(
            pki.trust.promote(unknown, NOW),
            Err(TrustError::Unknown { root: unknown })
        );
        for root in &roots[..MAX_ROOTS - 1] {
            for _ in 0..2 {
                assert_eq!(pki.trust.introduce(root.clone()), Ok(()));
            }
        }
        assert_eq!(pki.trust.introduce(roots[2].clone()), Err(TrustError::Full));
        pki.trust
            .promote(first, NOW.saturating_add(DAY))
            .expect("known");
        assert_ne!(pki.trust.promoted_at(), NOW.saturating_add(DAY));

        let foreign = Pki::for_cluster(ClusterId::from_bytes([9; 16]), 1).authority;
        assert!(matches!(
            pki.trust.introduce(foreign.root().clone()),
            Err(TrustError::ForeignRoot { .. })
        ));
    }

    #[test]
    fn corrupt_stored_bundle_is_rejected() {
        let mut pki = Pki::new(1);
        let second = pki.next_authority(2).root().clone();
        pki.trust.introduce(second.clone()).expect("trusted");
        pki.trust.promote(second.digest(), NOW).expect("known");
        let stored = StoredTrustBundle::from(pki.trust.clone());
        assert_eq!(TrustBundle::try_from(stored.clone()), Ok(pki.trust.clone()));

        let change = |change: &dyn Fn(&mut StoredTrustBundle)| {
            let mut stored = stored.clone();
            change(&mut stored);
            TrustBundle::try_from(stored).expect_err("damaged")
        };
        let damaged = |roots, issuer| TrustError::CorruptBundle { roots, issuer };
        assert_eq!(change(&|it| it.roots.clear()), damaged(0, 1));
        assert_eq!(change(&|it| it.issuer = 2), damaged(2, 2));
        assert_eq!(
            change(&|it| it.roots[0] = it.roots[1].clone()),
            damaged(2, 1)
        );
        assert!(matches!(
            change(&|it| it.roots[0][10] ^= 1),
            TrustError::Root(_)
        ));
    }

    proptest! {
        #[test]
        fn random_bytes_are_rejected_as_a_root_certificate(der in proptest::collection::vec(any::<u8>(), 0..700)) {
            prop_assert!(RootCertificate::from_der(&der).is_err());
            _ = postcard::from_bytes::<TrustBundle>(&der);
        }

        #[test]
        fn bundle_round_trips(seeds in proptest::collection::vec(10..20_u64, 0..3), issuer in 0..3_usize) {
            let mut trust = Pki::new(1).trust;
            for seed in seeds {
                let root = Pki::new(seed).authority.root().clone();
                _ = trust.introduce(root);
            }
            let issuer = trust.roots()[issuer % trust.roots().len()].digest();
            trust.promote(issuer, NOW).expect("known");
            let bytes = postcard::to_vec(&trust).expect("encodes");
            prop_assert_eq!(postcard::from_bytes(&bytes), Ok(trust));
        }
    }

    #[test]
    fn same_rng_seed_generates_the_same_root_certificate() {
        assert_eq!(Pki::new(1).trust, Pki::new(1).trust);
        assert_ne!(Pki::new(1).trust, Pki::new(2).trust);
    }
}
