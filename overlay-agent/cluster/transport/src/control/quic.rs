//! Control connections over QUIC, for peers behind NAT.
//!
//! NAT admits no TCP connection to a hidden node, but the route probes keep a UDP mapping open in
//! both directions. QUIC uses that mapping, with the same certificates and requests as TCP. Each
//! connection has one stream.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use overlay_cluster::id::NodeId;
use quinn::{
    AsyncUdpSocket, ClientConfig, Connection, Endpoint, EndpointConfig, RecvStream, SendStream,
    ServerConfig, TokioRuntime, TransportConfig, VarInt,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use rustls::pki_types::CertificateDer;
use tokio::io::Join;

use crate::tls::{AlpnService, Tls, server_name};

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// A connection ends after this time without a packet from the peer, in milliseconds.
const IDLE_TIMEOUT_MS: u32 = 10_000;
/// Maximum number of handshakes that wait for the server, and the bytes that they may hold.
const MAX_INCOMING: usize = 256;
const INCOMING_BUFFER_BYTES: u64 = 1 << 20;

pub type QuicStream = Join<RecvStream, SendStream>;

/// Whether a datagram on the control port is QUIC, whose first byte always has bit 6 set (RFC 9000
/// section 17). Gossip and route probes start with a smaller byte.
pub fn is_quic(datagram: &[u8]) -> bool {
    datagram.first().is_some_and(|first| first & 0x40 != 0)
}

/// Creates the endpoint that opens and accepts the connections on `socket`.
pub fn endpoint(tls: &Tls, socket: Arc<dyn AsyncUdpSocket>) -> io::Result<Endpoint> {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        // Datagrams keep their initial 1200 bytes, which fit any path.
        .mtu_discovery_config(None)
        .keep_alive_interval(Some(KEEPALIVE_INTERVAL))
        .max_idle_timeout(Some(VarInt::from_u32(IDLE_TIMEOUT_MS).into()));
    let transport = Arc::new(transport);

    let server = tls.server_config(AlpnService::Member);
    let server = QuicServerConfig::try_from(server.map_err(io::Error::other)?);
    let mut server = ServerConfig::with_crypto(Arc::new(server.map_err(io::Error::other)?));
    server
        .transport_config(transport.clone())
        .max_incoming(MAX_INCOMING)
        .incoming_buffer_size_total(INCOMING_BUFFER_BYTES);

    let client = tls.client_config(AlpnService::Member);
    let client = QuicClientConfig::try_from(client.map_err(io::Error::other)?);
    let mut client = ClientConfig::new(Arc::new(client.map_err(io::Error::other)?));
    client.transport_config(transport);

    let mut config = EndpointConfig::default();
    // Peers must keep the bit on which `is_quic` depends.
    config.grease_quic_bit(false);
    let runtime = Arc::new(TokioRuntime);
    let mut endpoint = Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)?;
    endpoint.set_default_client_config(client);
    Ok(endpoint)
}

/// Connects to `node` at `address`. Returns the stream and the node's certificates.
pub(super) async fn connect(
    endpoint: &Endpoint,
    address: SocketAddr,
    node: NodeId,
) -> io::Result<(QuicStream, Vec<CertificateDer<'static>>)> {
    let connecting = endpoint.connect(address, &server_name(node).to_str());
    let connection = connecting.map_err(io::Error::other)?.await?;
    let (send, receive) = connection.open_bi().await?;
    let certificates = peer_certificates(&connection);
    Ok((tokio::io::join(receive, send), certificates))
}

pub(super) fn peer_certificates(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let chain = connection.peer_identity().and_then(|it| it.downcast().ok());
    chain.map(|chain| *chain).unwrap_or_default()
}
