//! Verifies a TLS peer's certificate against the cluster's root CAs and the member list.

use std::sync::Arc;

use overlay_cluster::{
    id::NodeId,
    identity::{
        Role,
        certificate::{self, CertificateError, CertificateIdentity},
        revocation::{self, MemberStatusError, PeerAdmission},
        trust::{RootDigest, TrustBundle},
    },
};
use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};
use rustls::{
    CertificateError as TlsCertificateError, DigitallySignedStruct, DistinguishedName, Error,
    OtherError, PeerIncompatible, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use super::{AlpnService, TrustSource, parse_server_name};

/// An authenticated peer: the identity in its certificate, and its admission by the member list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsPeer {
    pub identity: CertificateIdentity,
    pub admission: PeerAdmission,
}

/// The reason why a TLS peer was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The peer's certificate is invalid or untrusted.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The certificate is valid, but the member list does not admit the node.
    #[error(transparent)]
    NotAdmitted(#[from] MemberStatusError),
    /// The peer presented no certificate.
    #[error("the peer did not present a certificate")]
    NoCertificate,
    /// The server name that this node dialed does not encode a node ID.
    #[error("the TLS server name {name} is not a valid node ID")]
    Name { name: String },
    /// The peer is a worker, but the requested service is only for managers.
    #[error(
        "node {node} is not a manager{REMEDY}its certificate or the member list has the worker \
         role; a newly promoted node must renew its certificate first"
    )]
    NotManager { node: NodeId },
}

/// Verifies the peer of an established connection and returns its identity.
///
/// Call this repeatedly on long-lived connections, because certificates expire and nodes are
/// evicted.
pub fn verify_peer(
    certificates: Option<&[CertificateDer<'_>]>,
    service: AlpnService,
    members: &dyn TrustSource,
    now: Timestamp,
) -> Result<TlsPeer, PeerError> {
    let certificate = certificates
        .and_then(<[_]>::first)
        .ok_or(PeerError::NoCertificate)?;
    verify_certificate(certificate, service, members, now)
}

/// The peer of a connection that is verified for every request.
#[derive(Debug)]
pub struct ConnectedPeer {
    certificate: Option<CertificateDer<'static>>,
    service: AlpnService,
    /// The identity in `certificate`, once its signature has been verified.
    identity: Option<CertificateIdentity>,
}

impl ConnectedPeer {
    pub fn new(certificates: Option<&[CertificateDer<'_>]>, service: AlpnService) -> Self {
        let certificate = certificates.and_then(<[_]>::first);
        Self {
            certificate: certificate.map(|der| der.clone().into_owned()),
            service,
            identity: None,
        }
    }

    /// Returns the same result as [`verify_peer`]. Every call checks the trusted roots, the time and
    /// the member list, but a valid certificate is parsed and its signature is verified only once.
    pub fn verify(
        &mut self,
        members: &dyn TrustSource,
        now: Timestamp,
    ) -> Result<TlsPeer, PeerError> {
        // A renewal has the opposite condition: it requires an expired certificate.
        if self.service != AlpnService::Renew
            && let Some(identity) = &self.identity
            && identity.is_still_valid(&members.trust(), now)
        {
            return admit(identity.clone(), self.service, members);
        }
        let certificate = self.certificate.as_ref().ok_or(PeerError::NoCertificate)?;
        let peer = verify_certificate(certificate, self.service, members, now)?;
        self.identity = Some(peer.identity.clone());
        Ok(peer)
    }
}

/// Verifies the manager's certificate chain during a join, against the root CA that the join token
/// pins. Returns that root CA as a trust bundle, and the manager's identity.
pub fn verify_join_manager(
    certificates: Option<&[CertificateDer<'_>]>,
    root: RootDigest,
    now: Timestamp,
) -> Result<(TrustBundle, CertificateIdentity), PeerError> {
    let (certificate, roots) = certificates
        .and_then(<[_]>::split_first)
        .ok_or(PeerError::NoCertificate)?;
    Ok(certificate::verify_pinned(
        certificate,
        roots.iter().map(AsRef::as_ref),
        root,
        now,
    )?)
}

fn verify_certificate(
    certificate: &[u8],
    service: AlpnService,
    members: &dyn TrustSource,
    now: Timestamp,
) -> Result<TlsPeer, PeerError> {
    let trust = members.trust();
    let identity = match service {
        AlpnService::Member | AlpnService::Raft => {
            certificate::verify_member(certificate, &trust, now)?
        }
        AlpnService::Renew => certificate::verify_for_renewal(certificate, &trust, now)?,
        AlpnService::Join => return Err(PeerError::NoCertificate),
    };
    admit(identity, service, members)
}

/// Checks that the member list allows the holder of a valid certificate to use `service`.
fn admit(
    identity: CertificateIdentity,
    service: AlpnService,
    members: &dyn TrustSource,
) -> Result<TlsPeer, PeerError> {
    let admission = revocation::admit(&identity, &|node| members.member_status(node))?;
    if service == AlpnService::Raft && admission.role != Role::Manager {
        return Err(PeerError::NotManager {
            node: identity.node,
        });
    }
    Ok(TlsPeer {
        identity,
        admission,
    })
}

pub(super) fn timestamp(now: UnixTime) -> Timestamp {
    Timestamp::from_secs(now.as_secs())
}

/// Verifies client certificates for the services that only cluster members may use.
#[derive(Debug)]
pub(super) struct MemberClientVerifier {
    pub(super) service: AlpnService,
    pub(super) members: Arc<dyn TrustSource>,
}

/// Verifies that a server is the cluster member that was dialed. The server needs an unexpired
/// certificate for every service, even one that accepts expired client certificates.
#[derive(Debug)]
pub(super) struct MemberServerVerifier {
    pub(super) members: Arc<dyn TrustSource>,
}

/// Verifies the manager during a join, against the root CA that the join token pins.
#[derive(Debug)]
pub(super) struct PinnedRootVerifier {
    pub(super) root: RootDigest,
}

/// Verifies only that a server has the key of the node that was dialed.
#[derive(Debug)]
pub(super) struct NodeKeyVerifier;

/// Accepts every certificate whose key the server has.
#[derive(Debug)]
pub(super) struct AnyServerVerifier;

impl MemberServerVerifier {
    fn check(
        &self,
        certificate: &[u8],
        name: &ServerName<'_>,
        now: Timestamp,
    ) -> Result<(), PeerError> {
        let expected = parse_server_name(name).ok_or_else(|| PeerError::Name {
            name: name.to_str().into_owned(),
        })?;
        let peer = verify_certificate(certificate, AlpnService::Member, &*self.members, now)?;
        peer.identity.expect_node(expected)?;
        Ok(())
    }
}

/// Builds the rustls error for a rejected server certificate. It wraps the [`PeerError`], so that
/// the local log or command output can show the exact reason.
fn reject_server(error: PeerError) -> Error {
    tracing::debug!(%error, "rejected the certificate of the node that this agent connected to");
    Error::InvalidCertificate(to_tls_error(error))
}

/// Builds the rustls error for a rejected client certificate. If TLS has a matching alert (expired
/// or revoked), the client receives that alert. The exact reason is logged locally.
fn reject_client(error: PeerError) -> Error {
    tracing::debug!(%error, "rejected the certificate of a connecting node");
    Error::InvalidCertificate(match error {
        PeerError::Certificate(CertificateError::Expired { .. }) => TlsCertificateError::Expired,
        PeerError::Certificate(CertificateError::NotYetValid { .. }) => {
            TlsCertificateError::NotValidYet
        }
        PeerError::NotAdmitted(MemberStatusError::Evicted { .. }) => TlsCertificateError::Revoked,
        error => to_tls_error(error),
    })
}

fn to_tls_error(error: PeerError) -> TlsCertificateError {
    TlsCertificateError::Other(OtherError(Arc::new(error)))
}

fn verify_handshake(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    if signed.scheme != SignatureScheme::ED25519 {
        return Err(PeerIncompatible::NoSignatureSchemesInCommon.into());
    }
    certificate::verify_possession(certificate, message, signed.signature())
        .map_err(|error| Error::InvalidCertificate(to_tls_error(error.into())))?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Implements the signature methods that all verifiers share. They accept only Ed25519 in TLS 1.3.
macro_rules! handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::ServerDoesNotSupportTls12Or13.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_handshake(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }
    };
}

impl ServerCertVerifier for MemberServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(certificate, name, timestamp(now))
            .map_err(reject_server)?;
        Ok(ServerCertVerified::assertion())
    }

    handshake_signatures!();
}

impl ServerCertVerifier for PinnedRootVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        roots: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = roots.iter().map(AsRef::as_ref);
        certificate::verify_pinned(certificate, roots, self.root, timestamp(now))
            .map_err(|error| reject_server(error.into()))?;
        Ok(ServerCertVerified::assertion())
    }

    handshake_signatures!();
}

impl ServerCertVerifier for NodeKeyVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let key = certificate::unverified_key(certificate);
        let key = key.map_err(|error| reject_server(error.into()))?;
        match parse_server_name(name) == Some(NodeId::of(&key)) {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(TlsCertificateError::NotValidForName.into()),
        }
    }

    handshake_signatures!();
}

impl ServerCertVerifier for AnyServerVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    handshake_signatures!();
}

impl ClientCertVerifier for MemberClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        verify_certificate(certificate, self.service, &*self.members, timestamp(now))
            .map_err(reject_client)?;
        Ok(ClientCertVerified::assertion())
    }

    handshake_signatures!();
}
