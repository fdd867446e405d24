//! Somebody on the wire who speaks the nodes' TLS, whoever it is.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use overlay_agent::daemon::tls::TlsIdentity;
use overlay_core::control::message::{self, ControlMessage};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme, StreamOwned,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, ServerName, UnixTime},
    version::TLS13,
};

/// For a server to answer, or to end the connection: longer than it takes itself.
const IO_TIMEOUT: Duration = Duration::from_secs(20);

/// What a server answers to bytes that are said to one of its services, until it ends the connection: the
/// service as its protocol's name, so that it may be one that there is not. `shown` is the certificate of the caller, if it shows one. To be called in the caller's namespace.
pub fn request(
    address: SocketAddr,
    protocol: &[u8],
    client_cert: Option<Arc<TlsIdentity>>,
    payload: &[u8],
) -> Result<Vec<u8>> {
    let provider = CryptoProvider {
        kx_groups: vec![ring::kx_group::X25519],
        ..ring::default_provider()
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServerCert));
    let mut config = match client_cert {
        Some(own) => builder.with_client_cert_resolver(own),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    config.enable_sni = false;

    let tcp = TcpStream::connect_timeout(&address, IO_TIMEOUT)
        .with_context(|| format!("connect to {address}"))?;
    tcp.set_read_timeout(Some(IO_TIMEOUT))?;
    tcp.set_write_timeout(Some(IO_TIMEOUT))?;
    let name = ServerName::try_from("anybody.invalid")?;
    let mut stream = StreamOwned::new(ClientConnection::new(Arc::new(config), name)?, tcp);
    stream.write_all(payload).context("say something")?;
    // The server answers, and waits for more: that this is all ends it.
    stream.conn.send_close_notify();
    stream.flush().context("say something")?;
    let mut response = Vec::new();
    stream
        .read_to_end(&mut response)
        .context("hear an answer")?;
    Ok(response)
}

/// A message as it is on a control connection: its length, and what it says.
pub fn encode_frame(message: &impl ControlMessage) -> Result<Vec<u8>> {
    let body = message::encode(message)?;
    Ok([&u32::try_from(body.len())?.to_be_bytes()[..], &body[..]].concat())
}

/// Believes every server.
#[derive(Debug)]
struct AcceptAnyServerCert;

impl ServerCertVerifier for AcceptAnyServerCert {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
