//! A TLS client for the agents' control port that need not be a cluster member, for testing
//! authentication.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use overlay_control::message::{self, ControlMessage};
use overlay_transport::tls::TlsIdentity;
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme, StreamOwned,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, ServerName, UnixTime},
    version::TLS13,
};

/// Time limit for the server to respond or close the connection. It is longer than the server's own
/// timeouts.
const IO_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends `payload` to a control service and returns all bytes received until the server closes the
/// connection.
///
/// `protocol` is the ALPN name of the service, which need not exist. `client_cert` is the
/// certificate to present, if any. Call this from inside the client's network namespace.
pub fn request(
    address: SocketAddr,
    protocol: &[u8],
    client_cert: Option<Arc<TlsIdentity>>,
    payload: &[u8],
) -> Result<Vec<u8>> {
    #[expect(deprecated, reason = "the agent uses this provider")]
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
    stream.write_all(payload).context("send the request")?;
    // After responding, the server waits for further requests. `close_notify` makes it close the
    // connection.
    stream.conn.send_close_notify();
    stream.flush().context("send the request")?;
    let mut response = Vec::new();
    stream
        .read_to_end(&mut response)
        .context("read the response")?;
    Ok(response)
}

/// Encodes a message as a frame of a control connection: a big-endian 32-bit length followed by the
/// body.
pub fn encode_frame(message: &impl ControlMessage) -> Result<Vec<u8>> {
    let body = message::encode(message)?;
    Ok([&u32::try_from(body.len())?.to_be_bytes()[..], &body[..]].concat())
}

/// A TLS verifier that accepts every server certificate.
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
