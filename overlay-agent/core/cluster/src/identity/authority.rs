//! The cluster's certificate authority (CA), which creates the self-signed root certificate and
//! issues node certificates.

use std::{fmt, time::Duration};

use ed25519_dalek::{SigningKey, VerifyingKey};
use overlay_primitives::{diagnostic::REMEDY, secret::Secret, time::Timestamp};
use rand::CryptoRng;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose, SerialNumber, date_time_ymd,
};
use serde::{Deserialize, Serialize};

use super::{
    Role,
    certificate::{CLOCK_TOLERANCE, CertificateError},
    der::{RcgenPublicKey, RcgenSigner},
    trust::{RootCertificate, RootDigest},
    x509::AUTHORITY_ROLE,
};
use crate::id::{ClusterId, NodeId};

/// The latest time that a certificate can represent, 9999-12-31 23:59:59, in Unix seconds (RFC 5280
/// section 4.1.2.5).
const MAX_CERTIFICATE_TIME_SECS: u64 = 253_402_300_799;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The validity periods of issued certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Validity {
    /// How long a node certificate is valid after it is issued. It never outlives its root
    /// certificate.
    pub node: Duration,
    /// How long a root certificate is valid after it is created.
    pub root: Duration,
    /// How far a certificate's `notBefore` lies before the time of issue. A verifier's clock may
    /// lag behind the issuer's by this much plus [`CLOCK_TOLERANCE`].
    pub backdate: Duration,
}

impl Default for Validity {
    fn default() -> Self {
        Self {
            node: 90 * DAY,
            root: 3650 * DAY,
            backdate: Duration::from_secs(60 * 60),
        }
    }
}

/// An error from issuing a certificate or restoring a CA.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthorityError {
    /// The validity period is empty, or ends after the year 9999.
    #[error(
        "cannot issue a certificate that is valid from {} to {}{REMEDY}check the clock of this \
         host and the configured validity period",
        .begins, .ends
    )]
    Validity {
        /// The requested `notBefore` time.
        begins: Timestamp,
        /// The requested `notAfter` time.
        ends: Timestamp,
    },
    /// The root certificate has expired, so it cannot issue valid certificates.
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
    /// The node's join time is in the future according to this host's clock.
    #[error(
        "the node joined on {} according to the Raft log, but the clock of this manager shows \
         only {}{REMEDY}set the clock; if a wrong clock moved the log's time ahead, wait until \
         that time has passed",
        .joined, .now
    )]
    LogAhead {
        /// The node's join time according to the Raft log.
        joined: Timestamp,
        /// The current time on this host.
        now: Timestamp,
    },
    /// The root certificate is corrupt.
    #[error("cannot use the stored root CA certificate: {0}")]
    Root(#[from] CertificateError),
    /// The stored private key does not match the root certificate.
    #[error(
        "the stored CA key does not belong to root CA {root}{REMEDY}restore the key and the \
         certificate from the same backup"
    )]
    KeyMismatch { root: RootDigest },
    /// rcgen failed to encode the certificate.
    #[error("cannot encode the certificate: {0}")]
    Encode(#[from] rcgen::Error),
}

/// A CA: a root certificate and its private key, which is zeroized on drop.
///
/// The serialized form includes the private key. It must only be sent over TLS between managers, or
/// written to their encrypted state.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "StoredAuthority", into = "StoredAuthority")]
pub struct Authority {
    key: SigningKey,
    root: RootCertificate,
}

impl Authority {
    /// Generates a CA with a new key, either for a new cluster or to replace an older CA.
    pub fn generate(
        cluster: ClusterId,
        validity: &Validity,
        now: Timestamp,
        rng: &mut impl CryptoRng,
    ) -> Result<Self, AuthorityError> {
        let key = SigningKey::from_bytes(Secret::random(rng).expose());
        let mut params = certificate_params(
            subject_name(cluster, AUTHORITY_ROLE, NodeId::of(&key.verifying_key())),
            now.saturating_sub(validity.backdate),
            now.saturating_add(validity.root),
            rng,
        )?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let der = params.self_signed(&RcgenSigner(&key))?;
        let root = RootCertificate::from_der(der.der())?;
        Ok(Self { key, root })
    }

    /// Restores a CA from its stored private key and root certificate. Fails if the two do not
    /// match.
    pub fn restore(key: &Secret, root: RootCertificate) -> Result<Self, AuthorityError> {
        let key = SigningKey::from_bytes(key.expose());
        if key.verifying_key() != *root.key() {
            return Err(AuthorityError::KeyMismatch {
                root: root.digest(),
            });
        }
        Ok(Self { key, root })
    }

    pub const fn root(&self) -> &RootCertificate {
        &self.root
    }

    /// Returns the CA's private key. It must only be stored in the managers' encrypted state.
    pub fn key(&self) -> Secret {
        Secret::new(self.key.to_bytes())
    }

    /// Issues a DER-encoded certificate for the public key `node`.
    ///
    /// The caller must have verified that the requester holds the private key (see
    /// [`csr`](super::csr)), and that a join token or the member list grants it `role`.
    pub fn issue(
        &self,
        node: &VerifyingKey,
        role: Role,
        validity: &Validity,
        now: Timestamp,
        rng: &mut impl CryptoRng,
    ) -> Result<Vec<u8>, AuthorityError> {
        self.issue_for_member(Timestamp::from_millis(0), node, role, validity, now, rng)
    }

    /// Issues a certificate for a member that joined at `joined`.
    ///
    /// The validity starts no earlier than [`earliest_not_before`], which distinguishes the
    /// certificate from those of an earlier membership of the same node.
    pub fn issue_for_member(
        &self,
        joined: Timestamp,
        node: &VerifyingKey,
        role: Role,
        validity: &Validity,
        now: Timestamp,
        rng: &mut impl CryptoRng,
    ) -> Result<Vec<u8>, AuthorityError> {
        let since = earliest_not_before(joined);
        if since > now.saturating_add(CLOCK_TOLERANCE) {
            return Err(AuthorityError::LogAhead { joined, now });
        }
        let ended = self.root.not_after();
        if now >= ended {
            return Err(AuthorityError::RootExpired {
                root: self.root.digest(),
                ended,
                now,
            });
        }
        let cluster = self.root.cluster();
        let mut params = certificate_params(
            subject_name(cluster, role.name(), NodeId::of(node)),
            now.saturating_sub(validity.backdate)
                .max(since)
                .max(self.root.not_before()),
            now.saturating_add(validity.node).min(ended),
            rng,
        )?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        let mut root = CertificateParams::default();
        root.distinguished_name =
            subject_name(cluster, AUTHORITY_ROLE, NodeId::of(self.root.key()));
        let issuer = Issuer::new(root, RcgenSigner(&self.key));
        Ok(params
            .signed_by(&RcgenPublicKey(node), &issuer)?
            .der()
            .to_vec())
    }
}

/// Returns the earliest `notBefore` for the certificate of a node that joined at `joined`, rounded
/// down to whole seconds as X.509 requires.
///
/// The result allows for clock skew. The join time comes from the Raft log, whose time may be ahead
/// of the clocks of the issuer and the verifiers.
pub fn earliest_not_before(joined: Timestamp) -> Timestamp {
    Timestamp::from_secs(joined.saturating_sub(CLOCK_TOLERANCE).as_secs())
}

/// Returns the revocation cutoff for a node that joined at `joined`. A certificate with an earlier
/// `notBefore` belongs to a previous membership and is rejected.
///
/// The cutoff is slightly earlier than [`earliest_not_before`], because the first manager's
/// certificate is issued before the cluster is recorded in the Raft log.
pub fn revocation_cutoff(joined: Timestamp) -> Timestamp {
    earliest_not_before(joined).saturating_sub(CLOCK_TOLERANCE)
}

/// Compares only the root certificates, because equal certificates imply equal keys.
impl PartialEq for Authority {
    fn eq(&self, other: &Self) -> bool {
        self.root == other.root
    }
}

impl Eq for Authority {}

/// The serialized form of an [`Authority`], used on disk and between managers.
#[derive(Serialize, Deserialize)]
struct StoredAuthority {
    /// The DER-encoded root certificate.
    root: Vec<u8>,
    key: Secret,
}

impl From<Authority> for StoredAuthority {
    fn from(authority: Authority) -> Self {
        Self {
            key: authority.key(),
            root: authority.root.der().to_vec(),
        }
    }
}

impl TryFrom<StoredAuthority> for Authority {
    type Error = AuthorityError;

    fn try_from(stored: StoredAuthority) -> Result<Self, AuthorityError> {
        Self::restore(&stored.key, RootCertificate::from_der(&stored.root)?)
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({:?})", self.root)
    }
}

/// Builds a certificate's subject name in the format that [`super::x509`] describes.
fn subject_name(cluster: ClusterId, role: &str, node: NodeId) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, cluster.to_string());
    name.push(DnType::OrganizationalUnitName, role);
    name.push(DnType::CommonName, node.to_string());
    name
}

/// Builds certificate parameters with the given subject and validity period, and a random 16-byte
/// serial number (RFC 5280 section 4.1.2.2).
fn certificate_params(
    name: DistinguishedName,
    begins: Timestamp,
    ends: Timestamp,
    rng: &mut impl CryptoRng,
) -> Result<CertificateParams, AuthorityError> {
    let (first, last) = (begins.as_secs(), ends.as_secs());
    if first >= last || last > MAX_CERTIFICATE_TIME_SECS {
        return Err(AuthorityError::Validity { begins, ends });
    }
    let mut serial = [0; 16];
    rng.fill_bytes(&mut serial);
    // Clear the top bit to keep the serial number positive. Set the next bit to keep its length
    // fixed, because DER omits leading zero bytes.
    serial[0] = serial[0] & 0x7f | 0x40;
    let epoch = date_time_ymd(1970, 1, 1);
    let mut params = CertificateParams::default();
    params.not_before = epoch + Duration::from_secs(first);
    params.not_after = epoch + Duration::from_secs(last);
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.distinguished_name = name;
    Ok(params)
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::{FromDer as _, X509Certificate};

    use super::*;
    use crate::identity::{
        certificate::verify,
        testing::{CLUSTER, NOW, Pki, issue, rng},
    };

    #[test]
    fn certificate_subject_names_cluster_role_and_node() {
        let pki = Pki::new(1);
        let key = pki.node_key(1);
        let der = pki.issue(&key, Role::Manager);
        let (_, certificate) = X509Certificate::from_der(&der).expect("X.509");
        assert_eq!(
            certificate.subject().to_string(),
            format!("O={CLUSTER}, OU=manager, CN={}", key.node_id())
        );
        let issuer = NodeId::of(pki.authority.root().key());
        assert_eq!(
            certificate.issuer().to_string(),
            format!("O={CLUSTER}, OU=authority, CN={issuer}")
        );
        // Cross-check the signatures with x509-parser's independent verifier.
        let root = pki.authority.root().der();
        let (_, root) = X509Certificate::from_der(root).expect("X.509");
        certificate
            .verify_signature(Some(root.public_key()))
            .expect("signed");
        root.verify_signature(None).expect("signed");
    }

    #[test]
    fn certificates_are_valid_for_90_days_and_roots_for_10_years() {
        let pki = Pki::new(1);
        let hour = Duration::from_secs(60 * 60);
        let identity = pki.identity(&pki.node_key(1));
        // The node certificate is backdated by one hour, like its root.
        assert_eq!(identity.not_before, NOW.saturating_sub(hour));
        assert_eq!(identity.not_after, NOW.saturating_add(90 * DAY));
        let root = pki.authority.root();
        assert_eq!(root.not_before(), NOW.saturating_sub(hour));
        assert_eq!(root.not_after(), NOW.saturating_add(3650 * DAY));
    }

    #[test]
    fn no_certificate_outlives_or_precedes_its_root() {
        let pki = Pki::new(1);
        let root = pki.authority.root();
        let late = root.not_after().saturating_sub(DAY);
        let der = issue(&pki.authority, &pki.node_key(1), Role::Worker, late);
        let identity = verify(&der, &pki.trust, late).expect("issued");
        assert_eq!(identity.not_after, root.not_after());

        let early = NOW.saturating_sub(Duration::from_secs(60));
        let der = issue(&pki.authority, &pki.node_key(1), Role::Worker, early);
        let identity = verify(&der, &pki.trust, early).expect("issued");
        assert_eq!(identity.not_before, root.not_before());

        let now = root.not_after();
        let ended = pki.authority.issue(
            &pki.node_key(1).public(),
            Role::Worker,
            &Validity::default(),
            now,
            &mut rng(1),
        );
        assert!(matches!(ended, Err(AuthorityError::RootExpired { .. })));
    }

    #[test]
    fn certificate_validity_starts_no_earlier_than_the_join_time_allows() {
        let pki = Pki::new(1);
        let key = pki.node_key(1);
        let issue = |joined, now| {
            let validity = Validity::default();
            let (key, role) = (key.public(), Role::Worker);
            pki.authority
                .issue_for_member(joined, &key, role, &validity, now, &mut rng(1))
                .map(|der| verify(&der, &pki.trust, now).expect("issued").not_before)
        };
        let now = NOW.saturating_add(DAY);
        assert_eq!(issue(now, now), Ok(earliest_not_before(now)));
        assert_eq!(issue(NOW, now), Ok(now.saturating_sub(DAY / 24)));
        // The join time in the Raft log may be ahead of the issuer's clock, as long as verifiers
        // still tolerate the resulting `notBefore`.
        let ahead = now.saturating_add(2 * CLOCK_TOLERANCE);
        assert_eq!(issue(ahead, now), Ok(earliest_not_before(ahead)));
        let joined = ahead.saturating_add(Duration::from_secs(1));
        assert_eq!(
            issue(joined, now),
            Err(AuthorityError::LogAhead { joined, now })
        );
    }

    #[test]
    fn authority_round_trips_and_rejects_a_wrong_key() {
        let pki = Pki::new(1);
        let bytes = postcard::to_vec(&pki.authority).expect("encodes");
        let read: Authority = postcard::from_bytes(&bytes).expect("decodes");
        assert_eq!(read, pki.authority);
        assert_eq!(read.key(), pki.authority.key());
        let mut other = bytes;
        let last = other.len() - 1;
        other[last] ^= 1;
        assert!(postcard::from_bytes::<Authority>(&other).is_err());
    }

    #[test]
    fn root_certificate_may_expire_after_2050() {
        // Dates from 2050 on are encoded as GeneralizedTime instead of UTCTime (RFC 5280 section
        // 4.1.2.5).
        let now = Timestamp::from_secs(2_500_000_000);
        let authority =
            Authority::generate(CLUSTER, &Validity::default(), now, &mut rng(1)).expect("issues");
        let ends = now.saturating_add(3650 * DAY);
        assert_eq!(authority.root().not_after(), ends);
    }

    #[test]
    fn unrepresentable_certificate_validity_period_is_rejected() {
        let generate = |validity: Validity, now| {
            Authority::generate(CLUSTER, &validity, now, &mut rng(1)).map(|_| ())
        };
        let usual = Validity::default();
        let never = Validity {
            root: Duration::ZERO,
            backdate: Duration::ZERO,
            ..usual
        };
        let forever = Validity {
            root: Duration::MAX,
            ..usual
        };
        for (validity, now) in [
            (never, NOW),
            (forever, NOW),
            (usual, Timestamp::from_millis(u64::MAX)),
            (usual, Timestamp::from_secs(MAX_CERTIFICATE_TIME_SECS)),
        ] {
            assert!(matches!(
                generate(validity, now),
                Err(AuthorityError::Validity { .. })
            ));
        }
        assert_eq!(generate(usual, Timestamp::from_millis(0)), Ok(()));
    }

    #[test]
    fn certificate_authority_is_restored_from_its_key_and_root_certificate() {
        let pki = Pki::new(1);
        let (key, root) = (pki.authority.key(), pki.authority.root().clone());
        let restored = Authority::restore(&key, root.clone()).expect("restored");
        let der = issue(&restored, &pki.node_key(1), Role::Worker, NOW);
        assert!(verify(&der, &pki.trust, NOW).is_ok());
        let other = Pki::new(2).authority.key();
        assert!(matches!(
            Authority::restore(&other, root.clone()),
            Err(AuthorityError::KeyMismatch { root: it }) if it == root.digest()
        ));
        let printed = format!("{restored:?}");
        assert_eq!(
            printed,
            format!(
                "Authority(RootCertificate({} of cluster {CLUSTER}))",
                root.digest()
            )
        );
    }

    #[test]
    fn serial_numbers_are_unique() {
        let pki = Pki::new(1);
        let key = pki.node_key(1);
        let serials: std::collections::HashSet<_> = (0..50)
            .map(|seed| {
                let der = pki
                    .authority
                    .issue(
                        &key.public(),
                        Role::Worker,
                        &Validity::default(),
                        NOW,
                        &mut rng(seed),
                    )
                    .expect("issues");
                let (_, certificate) = X509Certificate::from_der(&der).expect("X.509");
                assert_eq!(certificate.raw_serial().len(), 16);
                certificate.raw_serial().to_vec()
            })
            .collect();
        assert_eq!(serials.len(), 50);
    }
}
