//! Opens the transport of a control connection on the route that the node has selected for a peer.

use std::{net::SocketAddr, sync::OnceLock, time::Duration};

use futures_util::{FutureExt as _, future::select_ok};
use overlay_cluster::{
    id::NodeId,
    identity::{Role, revocation::MemberStatus},
};
use overlay_paths::traversal::{PeerRoute, RouteReason, StoredRoutes, relayed_address};
use parking_lot::{RwLock, RwLockReadGuard};
use rustls::pki_types::CertificateDer;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    client::{ClientError, ControlClient, connect_tls, peer_certificates},
    limits::ClientLimits,
    quic,
};
use crate::tls::server_name;

/// The time after which a connection to a worker without NAT also tries QUIC.
const QUIC_DELAY: Duration = Duration::from_secs(1);

/// A stream, and the certificates of its peer.
type Connected = (Box<dyn SecureStream>, Vec<CertificateDer<'static>>);

/// An encrypted and authenticated byte stream to a peer.
pub(super) trait SecureStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> SecureStream for T {}

/// The node's routes and its QUIC endpoint, which all clones of a [`ControlClient`] share.
#[derive(Default)]
pub struct Dialer {
    routes: RwLock<StoredRoutes>,
    quic: OnceLock<quinn::Endpoint>,
}

impl Dialer {
    pub fn set_routes(&self, routes: StoredRoutes) {
        *self.routes.write() = routes;
    }

    pub fn routes(&self) -> RwLockReadGuard<'_, StoredRoutes> {
        self.routes.read()
    }

    /// Sets the endpoint for connections to workers behind NAT. Only the first call has an effect.
    pub fn set_quic_endpoint(&self, endpoint: quinn::Endpoint) {
        let _already_set = self.quic.set(endpoint);
    }

    pub fn quic_endpoint(&self) -> Option<&quinn::Endpoint> {
        self.quic.get()
    }

    /// Returns the address of `node` if the route to it crosses NAT.
    pub fn translated_address(&self, node: &NodeId) -> Option<SocketAddr> {
        let routes = self.routes();
        routes
            .routes
            .get(node)
            .and_then(PeerRoute::translated_address)
    }
}

impl ControlClient {
    fn is_manager(&self, node: NodeId) -> bool {
        let status = self.tls().members().member_status(node);
        matches!(status, MemberStatus::Member { role, .. } if role == Role::Manager)
    }

    /// Opens a stream for member requests. A manager always accepts TCP, but a worker behind NAT or a
    /// stateful firewall may be reachable only over QUIC.
    pub(super) async fn dial_member(
        &self,
        listed: SocketAddr,
        node: NodeId,
    ) -> Result<Connected, ClientError> {
        let tcp = async {
            let stream = self
                .dial_tcp(&self.member, listed, node, self.limits)
                .await?;
            let certificates = peer_certificates(&stream);
            Ok::<Connected, _>((Box::new(stream), certificates))
        };
        let endpoint = self.dialer.quic_endpoint();
        let is_relayed = || self.dialer.routes().relayed.contains_key(&node);
        let Some(endpoint) = endpoint.filter(|_| !self.is_manager(node) || is_relayed()) else {
            return tcp.await;
        };
        if is_relayed() {
            let quic = self.dial_quic(endpoint, relayed_address(node), node);
            return match self.is_manager(node) {
                // A firewall may pass TCP to a manager, and drop UDP.
                true => Ok(select_ok([quic.boxed(), tcp.boxed()]).await?.0),
                false => quic.await,
            };
        }
        let route = || self.dialer.routes().routes.get(&node).copied();
        if let Some(route) = route().filter(|it| it.reason == RouteReason::Nat)
            && let Some(address) = route.address
        {
            return self.dial_quic(endpoint, address, node).await;
        }
        // A worker that has just joined gets its route while TCP waits. The TCP timeout ends the loop.
        let quic = async {
            loop {
                sleep(QUIC_DELAY).await;
                if let Some(address) = route().and_then(|it| it.address) {
                    return self.dial_quic(endpoint, address, node).await;
                }
            }
        };
        tokio::select! {
            result = Box::pin(tcp) => result,
            Ok(connected) = quic => Ok(connected),
        }
    }

    async fn dial_quic(
        &self,
        endpoint: &quinn::Endpoint,
        address: SocketAddr,
        node: NodeId,
    ) -> Result<Connected, ClientError> {
        let time = self.limits.handshake_timeout;
        let connected = timeout(time, Box::pin(quic::connect(endpoint, address, node))).await;
        let (stream, certificates) = connected
            .map_err(|_| ClientError::Timeout {
                address,
                stage: "QUIC handshake",
                time,
            })?
            .map_err(|error| ClientError::Handshake { address, error })?;
        Ok((Box::new(stream), certificates))
    }

    /// Connects to all plausible addresses of `node` at once, and returns the first connection on
    /// which the node proves its identity.
    pub(super) async fn dial_tcp(
        &self,
        connector: &TlsConnector,
        listed: SocketAddr,
        node: NodeId,
        limits: ClientLimits,
    ) -> Result<TlsStream<TcpStream>, ClientError> {
        let is_manager = self.is_manager(node);
        let addresses = (self.dialer.routes()).tcp_addresses(&node, listed, is_manager);
        let attempts = addresses.into_iter().map(|address| {
            let address = self.dial_address(address);
            Box::pin(connect_tls(connector, address, server_name(node), limits))
        });
        Ok(select_ok(attempts).await?.0)
    }
}
