//! An HTTP/2 connection to one etcd endpoint.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt as _;
use h2::client::SendRequest;
use overlay_cluster::replicated::store::EtcdLocation;
use overlay_transport::{control::socket::client_socket, lookup};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::watch,
    task::AbortHandle,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::{
    error::{Failure, quote},
    tls,
};
use crate::EtcdError;

/// Time limit for name resolution and the TCP, TLS and HTTP/2 handshakes together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the server's first bytes after the TLS handshake. etcd sends them at once,
/// but a proxy may wait for the client.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_millis(200);
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
const MAX_HEADER_BYTES: u32 = 16 << 10;

/// A connection on which the server has responded. Dropping it closes the socket.
pub(super) struct Connection {
    pub(super) url: String,
    pub(super) sender: SendRequest<Bytes>,
    driver: AbortHandle,
    retired: watch::Sender<bool>,
}

impl Connection {
    /// Connects to `url`, with the current content of the certificate files of `location`.
    pub(super) async fn open(url: &str, location: &EtcdLocation) -> Result<Self, Failure> {
        let opening = async {
            match url.strip_prefix("http://") {
                Some(address) => Self::handshake(url, connect_tcp(address).await?).await,
                None => {
                    let config = tls::load_config(location).await;
                    let config = config.map_err(|cause| Failure::Final(EtcdError::Tls(cause)))?;
                    Self::open_tls(url, config).await
                }
            }
        };
        // The handshakes need several kilobytes, which would otherwise be part of every call.
        let opened = timeout(CONNECT_TIMEOUT, Box::pin(opening)).await;
        opened.map_err(|_| Failure::NotApplied("timed out while connecting".to_owned()))?
    }

    async fn open_tls(url: &str, config: ClientConfig) -> Result<Self, Failure> {
        let address = url.strip_prefix("https://").unwrap_or(url);
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
            .map_err(|_| Failure::Tls("the host is not a valid name or address".to_owned()))?;
        let stream = connect_tcp(address).await?;
        let connecting = TlsConnector::from(Arc::new(config)).connect(name, stream);
        let mut stream = connecting.await.map_err(|error| io_failure(&error))?;
        // In TLS 1.3, the server rejects a client certificate after the client has finished its
        // handshake. Writing first could fail with a connection reset, which hides the reason.
        if let Ok(Err(error)) = timeout(FIRST_BYTES_TIMEOUT, stream.fill_buf()).await {
            return Err(io_failure(&error));
        }
        Self::handshake(url, stream).await
    }

    async fn handshake<Stream>(url: &str, stream: Stream) -> Result<Self, Failure>
    where
        Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(MAX_HEADER_BYTES)
            .enable_push(false);
        let handshake = builder.handshake::<Stream, Bytes>(stream).await;
        let (sender, mut connection) = handshake.map_err(|error| handshake_failure(&error))?;
        // The kernel accepts TCP connections for a frozen process. One ping shows that the server
        // runs, before a transaction is sent to it. etcd penalizes only repeated pings.
        if let Some(mut pings) = connection.ping_pong() {
            tokio::select! {
                biased;
                ended = &mut connection => {
                    ended.map_err(|error| handshake_failure(&error))?;
                    return Err(Failure::NotApplied("the server closed the connection".to_owned()));
                }
                pong = pings.ping(h2::Ping::opaque()) => {
                    pong.map_err(|error| handshake_failure(&error))?;
                }
            }
        }
        Ok(Self {
            url: url.to_owned(),
            sender,
            // An error of the connection also reaches each of its streams.
            driver: tokio::spawn(connection).abort_handle(),
            retired: watch::Sender::new(false),
        })
    }

    /// Returns whether the connection still accepts new requests.
    pub(super) fn is_open(&self) -> bool {
        !matches!(self.sender.clone().ready().now_or_never(), Some(Err(_)))
    }

    /// Ends the watches on this connection. Other requests in flight can still finish.
    pub(super) fn retire(&self) {
        self.retired.send_replace(true);
    }

    /// Waits until [`Self::retire`] has been called.
    pub(super) async fn retired(&self) {
        let mut retired = self.retired.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = retired.wait_for(|retired| *retired).await;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Tries each IP address of `address` in turn.
async fn connect_tcp(address: &str) -> Result<TcpStream, Failure> {
    let resolved = lookup::resolve_with_port(address).await;
    let resolved = resolved.map_err(|error| io_failure(&error))?;
    let mut last_error = io::Error::other("the host name has no IP address");
    for address in resolved {
        match connect_socket(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(io_failure(&last_error))
}

async fn connect_socket(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = client_socket(address)?;
    socket.set_nodelay(true)?;
    socket.connect(address).await
}

fn io_failure(error: &io::Error) -> Failure {
    match error.kind() {
        // tokio-rustls reports all TLS errors with this kind, and sockets never do.
        io::ErrorKind::InvalidData => Failure::Tls(quote(error)),
        _ => Failure::NotApplied(quote(error)),
    }
}

fn handshake_failure(error: &h2::Error) -> Failure {
    match error.get_io() {
        Some(error) => io_failure(error),
        None => Failure::NotApplied(format!("the HTTP/2 handshake failed: {}", quote(error))),
    }
}
