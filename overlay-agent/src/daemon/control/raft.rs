//! Calls another manager.

use std::{net::SocketAddr, time::Duration};

use overlay_core::{
    cluster::id::NodeId,
    control::raft::{RaftRequest, RaftResponse},
};
use rustls::pki_types::CertificateDer;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::{
    client::{ClientError, ControlClient, connect_tls, exchange, peer_certificates, shutdown_tls},
    limits::ClientLimits,
};
use crate::daemon::tls::{self, AlpnService, Tls, server_name};

/// How long a manager may take to answer: it does so at once, or after one write to its disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection between managers, for one request after the other.
pub struct RaftConnection {
    stream: TlsStream<TcpStream>,
    certificates: Vec<CertificateDer<'static>>,
    address: SocketAddr,
    tls: Tls,
    limits: ClientLimits,
    /// Whether a request was sent and its answer not read.
    broken: bool,
}

impl ControlClient {
    /// Connects to the manager `node`, and to no other that may answer at `address`.
    pub async fn connect_manager(
        &self,
        address: SocketAddr,
        node: NodeId,
    ) -> Result<RaftConnection, ClientError> {
        let limits = ClientLimits {
            response_timeout: RESPONSE_TIMEOUT.min(self.limits.response_timeout),
            ..self.limits
        };
        let dial = self.dial_address(address);
        let stream = connect_tls(&self.raft, dial, server_name(node), limits).await?;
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
    /// Whether the connection can take another request.
    pub const fn is_usable(&self) -> bool {
        !self.broken
    }

    pub async fn request(&mut self, request: &RaftRequest) -> Result<RaftResponse, ClientError> {
        if self.broken {
            return Err(ClientError::Broken);
        }
        self.check_peer_is_manager()?;
        // The connection also counts as broken if this future is dropped half-way.
        self.broken = true;
        let response = exchange(&mut self.stream, request, self.address, self.limits).await?;
        self.broken = false;
        Ok(response)
    }

    /// Ends the connection with a TLS alert.
    pub async fn close(mut self) {
        shutdown_tls(&mut self.stream).await;
    }

    /// Checks that the peer is still a manager, because raft requests contain secrets.
    fn check_peer_is_manager(&self) -> Result<(), ClientError> {
        let now = self.tls.now().ok_or(ClientError::NoClock)?;
        let members = &**self.tls.members();
        tls::verify_peer(Some(&self.certificates), AlpnService::Raft, members, now)?;
        Ok(())
    }
}
