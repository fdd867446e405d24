//! The certificate and private key that this node presents in TLS handshakes.

use std::sync::Arc;

use overlay_cluster::{
    id::NodeId,
    identity::{
        certificate::{self, CertificateError},
        node_key::NodeKey,
    },
};
use overlay_primitives::diagnostic::REMEDY;
use parking_lot::RwLock;
use rustls::{
    SignatureAlgorithm, SignatureScheme,
    client::ResolvesClientCert,
    pki_types::CertificateDer,
    server::{ClientHello, ResolvesServerCert},
    sign::{CertifiedKey, Signer, SigningKey},
};

use super::TrustSource;

/// The reason why a certificate cannot be used as this node's TLS identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsIdentityError {
    /// The certificate cannot be parsed.
    #[error("this node's certificate cannot be used: {0}")]
    Certificate(#[from] CertificateError),
    /// The certificate's public key does not match this node's key.
    #[error(
        "the certificate does not belong to this node ({node}){REMEDY}restore the node key and \
         the certificate from the same backup, or join the cluster again"
    )]
    KeyMismatch {
        /// The ID of the local node.
        node: NodeId,
    },
}

/// This node's private key and current certificate. After a renewal, new connections present the
/// new certificate.
#[derive(Debug)]
pub struct TlsIdentity {
    key: Arc<NodeSigningKey>,
    current: RwLock<Arc<CertifiedKey>>,
}

impl TlsIdentity {
    pub fn new(key: NodeKey, certificate: &[u8]) -> Result<Self, TlsIdentityError> {
        let key = Arc::new(NodeSigningKey(key));
        let current = RwLock::new(Arc::new(key.clone().certified(certificate)?));
        Ok(Self { key, current })
    }

    /// Replaces the certificate for future handshakes. Fails if it was issued for another key.
    pub fn set_certificate(&self, certificate: &[u8]) -> Result<(), TlsIdentityError> {
        let certified = Arc::new(self.key.clone().certified(certificate)?);
        *self.current.write() = certified;
        Ok(())
    }

    /// Returns the current certificate in DER encoding.
    pub fn certificate(&self) -> Vec<u8> {
        let current = self.current();
        current
            .cert
            .first()
            .map(|der| der.to_vec())
            .unwrap_or_default()
    }

    fn current(&self) -> Arc<CertifiedKey> {
        self.current.read().clone()
    }
}

impl ResolvesServerCert for TlsIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for TlsIdentity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Presents this node's certificate followed by all trusted root CAs. A joining node searches that
/// chain for the root that its join token pins.
#[derive(Debug)]
pub(super) struct JoinCertResolver {
    pub(super) identity: Arc<TlsIdentity>,
    pub(super) members: Arc<dyn TrustSource>,
}

impl ResolvesServerCert for JoinCertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut current = CertifiedKey::clone(&self.identity.current());
        let trust = self.members.trust();
        let roots = trust.roots().iter();
        current
            .cert
            .extend(roots.map(|root| CertificateDer::from(root.der().to_vec())));
        Some(Arc::new(current))
    }
}

/// Adapts the node key to rustls's signing traits. ring's key type is avoided because it is not
/// zeroized on drop.
#[derive(Debug, Clone)]
struct NodeSigningKey(NodeKey);

impl NodeSigningKey {
    fn certified(self: Arc<Self>, certificate: &[u8]) -> Result<CertifiedKey, TlsIdentityError> {
        if certificate::unverified_key(certificate)? != self.0.public() {
            return Err(TlsIdentityError::KeyMismatch {
                node: self.0.node_id(),
            });
        }
        let certificate = CertificateDer::from(certificate.to_vec());
        Ok(CertifiedKey::new(vec![certificate], self))
    }
}

impl SigningKey for NodeSigningKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered
            .contains(&SignatureScheme::ED25519)
            .then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ED25519
    }
}

impl Signer for NodeSigningKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        Ok(self.0.sign(message).to_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ED25519
    }
}
