//! Parses X.509 certificates in the exact profile that the cluster issues. Parsing does not verify
//! the signature or the validity period.
//!
//! The subject is `O = cluster id, OU = role, CN = node id`, as shown by `openssl x509 -subject`.
//! In a root certificate, the role is `authority` and the CN is the hash of the CA's key, computed
//! like a node id.
//!
//! Certificates have no subject alternative name, because peers are identified by node id. Without
//! a host name, a certificate also cannot be misused for a web server.

use ed25519_dalek::{Signature, VerifyingKey};
use overlay_primitives::time::Timestamp;
use x509_parser::{
    certificate::TbsCertificate,
    extensions::ParsedExtension,
    oid_registry::{
        OID_SIG_ED25519, OID_X509_COMMON_NAME, OID_X509_ORGANIZATION_NAME,
        OID_X509_ORGANIZATIONAL_UNIT, Oid,
    },
    prelude::FromDer as _,
    time::ASN1Time,
    x509::{X509Name, X509Version},
};

use super::{
    Role,
    certificate_error::{CertificateError, MAX_LEN},
    der,
};
use crate::id::{ClusterId, NodeId};

/// The role (OU attribute) in the subject of a root certificate.
pub(super) const AUTHORITY_ROLE: &str = "authority";

/// Flags of the KeyUsage extension. Bit 0 is the first bit of the BIT STRING (RFC 5280 section
/// 4.2.1.3).
const DIGITAL_SIGNATURE: u16 = 1 << 0;
const KEY_CERT_SIGN: u16 = 1 << 5;

/// The use of the key that a certificate's extensions permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CertificatePurpose {
    /// The key authenticates a node in mutual TLS, as both client and server.
    Node,
    /// The key signs node certificates. It cannot sign intermediate CAs.
    Authority,
}

pub(super) struct X509<'a> {
    tbs: TbsCertificate<'a>,
    /// The raw `tbsCertificate`, which the signature covers.
    body: &'a [u8],
    signature: Signature,
    subject: [&'a str; 3],
    purpose: CertificatePurpose,
    pub(super) key: VerifyingKey,
    pub(super) not_before: Timestamp,
    pub(super) not_after: Timestamp,
}

const fn malformed(what: &'static str) -> CertificateError {
    CertificateError::Malformed { what }
}

impl<'a> X509<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Result<Self, CertificateError> {
        if der.len() > MAX_LEN {
            return Err(CertificateError::TooLong { len: der.len() });
        }
        let (body, signature) = der::split_signed(der).ok_or(malformed(
            "it is not a single DER-encoded certificate with an Ed25519 signature",
        ))?;
        let tbs = match TbsCertificate::from_der(body) {
            Ok(([], tbs)) => tbs,
            _ => return Err(malformed("its fields are not valid DER-encoded X.509")),
        };
        if tbs.version != X509Version::V3 {
            return Err(malformed("it is not an X.509 version 3 certificate"));
        }
        if tbs.signature.algorithm != OID_SIG_ED25519 || tbs.signature.parameters.is_some() {
            return Err(malformed("its signature algorithm is not Ed25519"));
        }
        if tbs.issuer_uid.is_some() || tbs.subject_uid.is_some() {
            return Err(malformed("it has unique identifiers, which are obsolete"));
        }
        let key = der::parse_public_key(tbs.subject_pki.raw)
            .ok_or(malformed("its key is not an Ed25519 key, or is a weak key"))?;
        let subject = parse_name(&tbs.subject).ok_or(malformed(
            "its subject does not consist of a cluster id, a role and a node id",
        ))?;
        let purpose = parse_purpose(&tbs)?;
        Ok(Self {
            not_before: timestamp(&tbs.validity.not_before)?,
            not_after: timestamp(&tbs.validity.not_after)?,
            tbs,
            body,
            signature,
            subject,
            purpose,
            key,
        })
    }

    pub(super) fn cluster(&self) -> Result<ClusterId, CertificateError> {
        let [cluster, _, _] = self.subject;
        cluster
            .parse()
            .map_err(|_| malformed("its subject has no valid cluster id"))
    }

    pub(super) fn role(&self) -> Result<Role, CertificateError> {
        let [_, role, _] = self.subject;
        role.parse()
            .map_err(|_| malformed("its subject has no valid node role"))
    }

    pub(super) fn node(&self) -> Result<NodeId, CertificateError> {
        let [_, _, node] = self.subject;
        node.parse()
            .map_err(|_| malformed("its subject has no valid node id"))
    }

    /// Returns the DER-encoded subject name. For a root, it equals the issuer name in the
    /// certificates that the root signs.
    pub(super) fn raw_subject(&self) -> &'a [u8] {
        self.tbs.subject.as_raw()
    }

    pub(super) fn raw_issuer(&self) -> &'a [u8] {
        self.tbs.issuer.as_raw()
    }

    /// Returns the hash of the issuer's key from the issuer name, truncated and escaped for use in
    /// error messages.
    pub(super) fn issuer_key(&self) -> String {
        parse_name(&self.tbs.issuer).map_or_else(
            || "(unrecognised issuer name)".to_owned(),
            |[_, _, key]| {
                key.chars()
                    .take(32)
                    .flat_map(char::escape_default)
                    .collect()
            },
        )
    }

    pub(super) fn expect_purpose(
        &self,
        purpose: CertificatePurpose,
    ) -> Result<(), CertificateError> {
        match (purpose, self.purpose) {
            (CertificatePurpose::Node, CertificatePurpose::Node) => Ok(()),
            (CertificatePurpose::Authority, CertificatePurpose::Authority)
                if self.subject[1] == AUTHORITY_ROLE
                    && self.raw_subject() == self.raw_issuer()
                    && self.node() == Ok(NodeId::of(&self.key)) =>
            {
                Ok(())
            }
            (CertificatePurpose::Node, CertificatePurpose::Authority) => Err(malformed(
                "it is a root CA certificate, not a node certificate",
            )),
            (CertificatePurpose::Authority, _) => Err(malformed(
                "it is a node certificate, not a root CA certificate",
            )),
        }
    }

    pub(super) fn is_signed_by(&self, key: &VerifyingKey) -> bool {
        key.verify_strict(self.body, &self.signature).is_ok()
    }
}

/// Returns the organization, organizational unit and common name. Returns `None` unless the name
/// has exactly these attributes in this order.
fn parse_name<'a>(name: &X509Name<'a>) -> Option<[&'a str; 3]> {
    const ATTRIBUTES: [Oid<'static>; 3] = [
        OID_X509_ORGANIZATION_NAME,
        OID_X509_ORGANIZATIONAL_UNIT,
        OID_X509_COMMON_NAME,
    ];
    let mut texts = [""; 3];
    let mut relative = name.iter_rdn();
    for (text, oid) in texts.iter_mut().zip(&ATTRIBUTES) {
        let mut attributes = relative.next()?.iter();
        let attribute = attributes.next()?;
        if attribute.attr_type() != oid || attributes.next().is_some() {
            return None;
        }
        *text = attribute.as_str().ok()?;
    }
    relative.next().is_none().then_some(texts)
}

fn timestamp(time: &ASN1Time) -> Result<Timestamp, CertificateError> {
    u64::try_from(time.timestamp())
        .map(Timestamp::from_secs)
        .map_err(|_| malformed("it is dated before 1970"))
}

/// Determines the certificate's purpose from its basic constraints and key usage extensions. A
/// duplicate of any of these extensions is rejected.
fn parse_purpose(tbs: &TbsCertificate<'_>) -> Result<CertificatePurpose, CertificateError> {
    let (mut constraints, mut usage, mut extended) = (None, None, None);
    for extension in tbs.extensions() {
        let repeated = match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(it) => constraints.replace(it).is_some(),
            ParsedExtension::KeyUsage(it) => usage.replace(it.flags).is_some(),
            ParsedExtension::ExtendedKeyUsage(it) => extended.replace(it).is_some(),
            ParsedExtension::ParseError { .. } => {
                return Err(malformed("one of its extensions is malformed"));
            }
            _ if extension.critical => {
                return Err(CertificateError::CriticalExtension {
                    oid: extension.oid.to_id_string(),
                });
            }
            _ => false,
        };
        if repeated {
            return Err(malformed("it has a duplicate extension"));
        }
    }
    let is_mutual_tls = extended.is_some_and(|it| {
        it.server_auth
            && it.client_auth
            && it.other.is_empty()
            && ![
                it.any,
                it.code_signing,
                it.email_protection,
                it.time_stamping,
                it.ocsp_signing,
            ]
            .contains(&true)
    });
    match (constraints, usage) {
        (Some(it), Some(DIGITAL_SIGNATURE)) if !it.ca && is_mutual_tls => {
            Ok(CertificatePurpose::Node)
        }
        (Some(it), Some(KEY_CERT_SIGN))
            if it.ca && it.path_len_constraint == Some(0) && extended.is_none() =>
        {
            Ok(CertificatePurpose::Authority)
        }
        _ => Err(malformed(
            "its extensions do not match the key usage of a node certificate or a root CA \
             certificate",
        )),
    }
}
