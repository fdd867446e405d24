//! Control-channel client for Raft RPCs between managers.

use std::{net::SocketAddr, time::Duration};

use overlay_cluster::id::NodeId;
use overlay_control::raft::{RaftRequest, RaftResponse};
use rustls::pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::{
    client::{ClientError, ControlClient, exchange, peer_certificates, shutdown_tls},
    limits::ClientLimits,
};
use crate::tls::{self, AlpnService, Tls};

/// How long to wait for the response to a Raft RPC. A manager responds immediately or after a
/// single disk write.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to another manager. It carries one Raft RPC at a time.
pub struct RaftConnection {
    stream: TlsStream<TcpStream>,
    certificates: Vec<CertificateDer<'static>>,
    address: SocketAddr,
    tls: Tls,
    limits: ClientLimits,
    /// Set while a request's response has not been read. A further request would receive that stale
    /// response.
    broken: bool,
}

impl ControlClient {
    /// Opens a Raft connection to the manager `node` at `address`. Fails if the server is another
    /// node or is not a manager.
    pub async fn connect_manager(
        &self,
        address: SocketAddr,
        node: NodeId,
    ) -> Result<RaftConnection, ClientError> {
        let limits = ClientLimits {
            response_timeout: RESPONSE_TIMEOUT.min(self.limits.response_timeout),
            ..self.limits
        };
        let stream = self.dial_tcp(&self.raft, address, node, limits).await?;
        let connection = RaftConnection {
            certificates: peer_certificates(&stream),
            stream,
            address,
            tls: self.tls().clone(),
            limits,
            broken: false,
        };
        connection.check_peer_is_manager()?;
        Ok(connection)
    }
}

impl RaftConnection {
    pub async fn request(&mut self, request: &RaftRequest) -> Result<RaftResponse, ClientError> {
        if self.broken {
            return Err(ClientError::Broken);
        }
        self.check_peer_is_manager()?;
        // Set the flag first, so that the connection stays marked broken if this future is
        // cancelled.
        self.broken = true;
        let response = exchange(&mut self.stream, request, self.address, self.limits).await?;
        self.broken = false;
        Ok(response)
    }

    /// Closes the connection gracefully with a TLS `close_notify` alert.
    pub async fn close(mut self) {
        shutdown_tls(&mut self.stream).await;
    }

    /// Checks that the peer is still a manager, because Raft requests contain secrets.
    fn check_peer_is_manager(&self) -> Result<(), ClientError> {
        let now = self.tls.now().ok_or(ClientError::NoClock)?;
        let members = &**self.tls.members();
        tls::verify_peer(Some(&self.certificates), AlpnService::Raft, members, now)?;
        Ok(())
    }
}
