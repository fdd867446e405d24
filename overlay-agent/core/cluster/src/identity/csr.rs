//! Certificate signing requests (CSRs) in PKCS#10 format (RFC 2986) that contain only a node's
//! public key.
//!
//! A node's CSR is always identical and is not bound to a connection, so it can be replayed. A
//! replay is harmless, because it only yields a certificate for the original key.
//!
//! A CSR needs no subject name or attributes: the node id is the hash of the key, and the role
//! comes from the join token or the member list. A CSR that has either is rejected without parsing
//! them.

use ed25519_dalek::VerifyingKey;
use overlay_primitives::diagnostic::REMEDY;
use rcgen::{CertificateParams, DistinguishedName};

use super::{
    authority::AuthorityError,
    der::{self, PUBLIC_KEY_LEN, RcgenSigner},
    node_key::NodeKey,
};
use crate::id::NodeId;

/// A CSR whose signature has been verified against the public key that it contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateRequest {
    key: VerifyingKey,
}

/// The reason why a CSR was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CsrError {
    /// The input is not exactly one DER-encoded CSR with an Ed25519 signature.
    #[error("the certificate request ({len} bytes) is not valid DER with an Ed25519 signature")]
    Malformed {
        /// The length of the input in bytes.
        len: usize,
    },
    /// The CSR contains more than a public key, such as a subject name or attributes.
    #[error(
        "the certificate request has an unexpected format: it must contain an Ed25519 key, and \
         no names or attributes"
    )]
    Content,
    /// The public key is invalid, or is a weak key whose signatures can be forged.
    #[error("the key in the certificate request is invalid or weak{REMEDY}generate a new key")]
    Key,
    /// The signature does not verify against the public key in the CSR.
    #[error(
        "the certificate request is not signed with the key that it contains: the sender does \
         not have the private key"
    )]
    Signature,
}

/// The DER encoding of version 0 and an empty subject name, which precede the public key.
const BEFORE_KEY: [u8; 5] = [0x02, 0x01, 0x00, 0x30, 0x00];
/// The DER encoding of an empty attribute set, which follows the public key.
const AFTER_KEY: [u8; 2] = [0xa0, 0x00];
/// Length of the signed content in bytes, excluding its two-byte DER tag and length.
const CONTENT_LEN: usize = BEFORE_KEY.len() + PUBLIC_KEY_LEN + AFTER_KEY.len();

impl CertificateRequest {
    /// Creates a DER-encoded CSR for the node with this key.
    pub fn sign(key: &NodeKey) -> Result<Vec<u8>, AuthorityError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&RcgenSigner(key.signing_key()))?;
        Ok(request.der().to_vec())
    }

    pub fn parse(der: &[u8]) -> Result<Self, CsrError> {
        let (body, signature) =
            der::split_signed(der).ok_or(CsrError::Malformed { len: der.len() })?;
        let info = body
            .strip_prefix(&[0x30, CONTENT_LEN as u8])
            .and_then(|content| content.strip_prefix(&BEFORE_KEY))
            .and_then(|content| content.strip_suffix(&AFTER_KEY))
            .filter(|info| info.len() == PUBLIC_KEY_LEN)
            .ok_or(CsrError::Content)?;
        let key = der::parse_public_key(info).ok_or(CsrError::Key)?;
        key.verify_strict(body, &signature)
            .map_err(|_| CsrError::Signature)?;
        Ok(Self { key })
    }

    pub fn key(&self) -> &VerifyingKey {
        &self.key
    }

    pub fn node_id(&self) -> NodeId {
        NodeId::of(&self.key)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::DnType;

    use super::*;
    use crate::identity::testing::{bit_flips, mutations, rng};

    fn key(seed: u64) -> NodeKey {
        NodeKey::generate(&mut rng(seed))
    }

    #[test]
    fn csr_yields_the_senders_key_and_node_id() {
        let key = key(1);
        let der = CertificateRequest::sign(&key).expect("signs");
        let request = CertificateRequest::parse(&der).expect("valid encoding");
        assert_eq!(request.key(), &key.public());
        assert_eq!(request.node_id(), key.node_id());
    }

    #[test]
    fn rcgen_parses_the_csr() {
        let der = CertificateRequest::sign(&key(2)).expect("signs");
        let read = rcgen::CertificateSigningRequestParams::from_der(&der.into()).expect("PKCS#10");
        assert_eq!(read.params.distinguished_name, DistinguishedName::new());
    }

    #[test]
    fn csr_with_names_or_attributes_is_rejected() {
        let key = key(3);
        let mut named = CertificateParams::default();
        named
            .distinguished_name
            .push(DnType::OrganizationalUnitName, "manager");
        let mut extended = CertificateParams::new(["manager.example".to_owned()]).expect("a name");
        extended.distinguished_name = DistinguishedName::new();
        for params in [named, extended] {
            let request = params
                .serialize_request(&RcgenSigner(key.signing_key()))
                .expect("signs");
            assert_eq!(
                CertificateRequest::parse(request.der()),
                Err(CsrError::Content)
            );
        }
    }

    #[test]
    fn csr_with_a_substituted_public_key_is_rejected() {
        let (own, other) = (key(4), key(5));
        let der = CertificateRequest::sign(&own).expect("signs");
        let at = der
            .windows(32)
            .position(|window| window == own.public().as_bytes())
            .expect("the key");
        let mut stolen = der;
        stolen[at..at + 32].copy_from_slice(other.public().as_bytes());
        assert_eq!(CertificateRequest::parse(&stolen), Err(CsrError::Signature));
    }

    #[test]
    fn bit_flipped_or_mutated_csr_is_rejected() {
        let der = CertificateRequest::sign(&key(6)).expect("signs");
        for (bit, changed) in bit_flips(&der) {
            assert!(CertificateRequest::parse(&changed).is_err(), "bit {bit}");
        }
        for changed in mutations(&der, 7) {
            assert!(changed == der || CertificateRequest::parse(&changed).is_err());
        }
    }

    proptest! {
        #[test]
        fn random_bytes_are_rejected_as_a_csr(der in proptest::collection::vec(any::<u8>(), 0..300)) {
            prop_assert!(CertificateRequest::parse(&der).is_err());
        }

        #[test]
        fn csr_round_trips(seed in any::<u64>()) {
            let key = key(seed);
            let der = CertificateRequest::sign(&key).expect("signs");
            let request = CertificateRequest::parse(&der).expect("valid encoding");
            prop_assert_eq!(request.key(), &key.public());
        }
    }
}
