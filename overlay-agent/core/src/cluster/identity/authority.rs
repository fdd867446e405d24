//! The cluster's certificate authority: a root that signs itself, and the certificates that it
//! issues to nodes.

use std::{fmt, time::Duration};

use ed25519_dalek::{SigningKey, VerifyingKey};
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
use crate::{
    cluster::id::{ClusterId, NodeId},
    diagnostic::REMEDY,
    secret::Secret,
    time::Timestamp,
};

/// The last second that a certificate can have: 9999-12-31 23:59:59 (RFC 5280 section 4.1.2.5).
const MAX_CERTIFICATE_TIME_SECS: u64 = 253_402_300_799;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The lifetimes of certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Validity {
    /// The lifetime of a node's certificate from its issue on. It ends with the root at the latest.
    pub node: Duration,
    /// The lifetime of a root from its creation on.
    pub root: Duration,
    /// How long before its issue a certificate begins. The clock of another host may be this much
    /// behind the issuer's, and the tolerance of the verifier more.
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

/// Why a certificate cannot be issued, or an authority not be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthorityError {
    /// The certificate would end before it begins, or after the year 9999.
    #[error(
        "cannot issue a certificate that is valid from {} to {}{REMEDY}check the clock of this \
         host and the configured validity period",
        .begins, .ends
    )]
    Validity {
        /// The first moment of the certificate.
        begins: Timestamp,
        /// The last moment of the certificate.
        ends: Timestamp,
    },
    /// The root has expired, so certificates that it issues are not valid.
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
    /// The node has joined at a time that is in the future for this host.
    #[error(
        "the node joined on {} according to the Raft log, but the clock of this manager shows \
         only {}{REMEDY}set the clock; if a wrong clock moved the log's time ahead, wait until \
         that time has passed",
        .joined, .now
    )]
    LogAhead {
        /// When the node joined, by the log.
        joined: Timestamp,
        /// This host's time.
        now: Timestamp,
    },
    /// The stored root is damaged.
    #[error("cannot use the stored root CA certificate: {0}")]
    Root(#[from] CertificateError),
    /// The stored key is that of another root.
    #[error(
        "the stored CA key does not belong to root CA {root}{REMEDY}restore the key and the \
         certificate from the same backup"
    )]
    KeyMismatch {
        /// The root.
        root: RootDigest,
    },
    /// The encoder has refused the certificate.
    #[error("cannot encode the certificate: {0}")]
    Encode(#[from] rcgen::Error),
}

/// A root with its key, which issues certificates. The key is zeroized when dropped. It is
/// serialized with the root, so the result may only go into encrypted places: TLS between managers,
/// or their sealed state.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "StoredAuthority", into = "StoredAuthority")]
pub struct Authority {
    key: SigningKey,
    root: RootCertificate,
}

impl Authority {
    /// Makes a root for a new cluster, or one that replaces an older root.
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

    /// Restores an authority from its stored key and root.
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

    /// The key, which is only for the managers' sealed state.
    pub fn key(&self) -> Secret {
        Secret::new(self.key.to_bytes())
    }

    /// Issues a certificate for the node with this key, in DER. The caller must have checked that
    /// the requester has the key ([`csr`](super::csr)) and may have the role (by a token or the
    /// roster).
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

    /// Issues a certificate for a member that joined at `joined`. It does not begin before
    /// [`earliest_not_before`], so that it differs from certificates of an earlier membership.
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

/// The earliest beginning of a certificate for a node that joined at `joined`, in whole seconds as
/// certificates have them. The node joined by the clock of the managers' log, which may be ahead of
/// the clocks of the issuing manager and of others.
pub fn earliest_not_before(joined: Timestamp) -> Timestamp {
    Timestamp::from_secs(joined.saturating_sub(CLOCK_TOLERANCE).as_secs())
}

/// The time before which a certificate belongs to an earlier membership and is void. It is a little
/// earlier than [`earliest_not_before`], because the first manager's certificate is issued before the log
/// has its cluster.
pub fn revocation_cutoff(joined: Timestamp) -> Timestamp {
    earliest_not_before(joined).saturating_sub(CLOCK_TOLERANCE)
}

/// Compares the roots, because equal roots have equal keys.
impl PartialEq for Authority {
    fn eq(&self, other: &Self) -> bool {
        self.root == other.root
    }
}

impl Eq for Authority {}

/// An authority as it is stored and sent between managers.
#[derive(Serialize, Deserialize)]
struct StoredAuthority {
    /// DER.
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

/// The subject of a certificate: see [`super::x509`].
fn subject_name(cluster: ClusterId, role: &str, node: NodeId) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, cluster.to_string());
    name.push(DnType::OrganizationalUnitName, role);
    name.push(DnType::CommonName, node.to_string());
    name
}

/// The parameters of a certificate: name, times and a serial number of 16 random bytes (RFC 5280
/// section 4.1.2.2).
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
    // The serial number must be positive and of fixed length, and DER would omit a leading zero.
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
    use crate::cluster::identity::{
        certificate::verify,
        testing::{CLUSTER, NOW, Pki, issue, rng},
    };

    #[test]
    fn the_subject_names_cluster_role_and_node() {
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
        // Another implementation accepts the signature.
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
        // The root does not begin earlier.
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
    fn certificate_is_not_valid_before_the_membership() {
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
        // The log may be ahead of this clock by what verifiers tolerate.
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
        let bytes = postcard::to_stdvec(&pki.authority).expect("encodes");
        let read: Authority = postcard::from_bytes(&bytes).expect("decodes");
        assert_eq!(read, pki.authority);
        assert_eq!(read.key(), pki.authority.key());
        let mut other = bytes;
        let last = other.len() - 1;
        other[last] ^= 1;
        assert!(postcard::from_bytes::<Authority>(&other).is_err());
    }

    #[test]
    fn root_may_expire_after_2050() {
        // RFC 5280 section 4.1.2.5: years from 2050 on are written in another type.
        let now = Timestamp::from_secs(2_500_000_000);
        let authority =
            Authority::generate(CLUSTER, &Validity::default(), now, &mut rng(1)).expect("issues");
        let ends = now.saturating_add(3650 * DAY);
        assert_eq!(authority.root().not_after(), ends);
    }

    #[test]
    fn unrepresentable_validity_is_rejected() {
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
    fn an_authority_is_restored_from_its_key_and_root() {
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
            format!("Authority(Root({} of cluster {CLUSTER}))", root.digest())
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
