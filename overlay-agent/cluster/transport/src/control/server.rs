//! Server side of the control channel: accepts connections and serves their requests.
//!
//! A connection holds a permit from the unauthenticated pool until its peer is authenticated. It
//! then exchanges that permit for one from the member or manager pool. Every stage has a timeout:
//! the handshake, receiving a request, handling it, and sending the response.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use overlay_cluster::id::NodeId;
use overlay_control::{
    grant_encoder::GrantEncoder,
    handler::Caller,
    join::{JoinRequest, JoinResponse},
    member::{MemberRequest, MemberResponse},
    message::ControlMessage,
    raft::{RaftRequest, RaftResponse},
    renew::{RenewRequest, RenewResponse},
};
use parking_lot::Mutex;
use rustls::{ServerConfig, server::Acceptor};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use super::{
    connection_permits::{ConnectionLimitError, ConnectionPermit, ConnectionPermits},
    dialer::SecureStream,
    frame::{self, FrameError},
    keepalive,
    limits::ServerLimits,
    quic,
};
use crate::tls::{AlpnError, AlpnService, ConnectedPeer, PeerError, Tls};

/// Handles the requests that the control server receives. A handler's future is cancelled if it
/// does not complete within [`ServerLimits::handler_timeout`].
pub trait ControlService: Send + Sync + 'static {
    /// Updates the roots and members that TLS accepts. The server calls it before each TCP
    /// handshake, so that a manager accepts a certificate as soon as it has issued it.
    fn refresh_members(&self);
    fn join(&self, from: SocketAddr, request: JoinRequest) -> BoxFuture<'_, JoinResponse>;
    fn renew(&self, caller: Caller, request: RenewRequest) -> BoxFuture<'_, RenewResponse>;
    fn member(&self, caller: Caller, request: MemberRequest) -> BoxFuture<'_, MemberResponse>;
    /// Handles a Raft RPC. The server has already verified that `caller` is a manager.
    fn raft(&self, caller: Caller, request: RaftRequest) -> BoxFuture<'_, RaftResponse>;
}

/// The reason why the server closed a connection, or why the connection failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The TLS handshake failed. The source error names the peer's real or claimed identity.
    #[error("the TLS handshake failed: {0}")]
    Handshake(#[source] io::Error),
    #[error("the TLS handshake did not complete within {0:?}")]
    HandshakeTimeout(Duration),
    #[error(transparent)]
    Protocol(#[from] AlpnError),
    #[error(transparent)]
    NoPermit(#[from] ConnectionLimitError),
    /// The peer failed verification after the handshake, for example because it was evicted.
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The request handler exceeded [`ServerLimits::handler_timeout`].
    #[error("the request did not complete within {0:?}")]
    HandlerTimeout(Duration),
    /// The clock could not be read, so certificate validity cannot be checked.
    #[error("cannot read this host's clock")]
    NoClock,
}

/// Serves all control-channel protocols (member, join, renew and Raft) on one listener. ALPN
/// selects the protocol.
pub struct ControlServer {
    tls: Tls,
    member: Arc<ServerConfig>,
    join: Arc<ServerConfig>,
    renew: Arc<ServerConfig>,
    raft: Arc<ServerConfig>,
    service: Arc<dyn ControlService>,
    limits: ServerLimits,
    unauthenticated: Arc<ConnectionPermits<IpAddr>>,
    members: Arc<ConnectionPermits<NodeId>>,
    managers: Arc<ConnectionPermits<NodeId>>,
    grants: Mutex<GrantEncoder>,
    /// When the last warning about a peer with an incompatible release was logged. These warnings
    /// are rate-limited, because any unauthenticated peer can trigger them.
    last_warning: Mutex<Option<Instant>>,
}

/// Minimum interval between warnings about peers that run an incompatible release.
const MIN_WARNING_INTERVAL: Duration = Duration::from_secs(60);

impl ControlServer {
    pub fn new(
        tls: Tls,
        handler: Arc<dyn ControlService>,
        limits: ServerLimits,
    ) -> Result<Arc<Self>, rustls::Error> {
        let config = |service| tls.server_config(service).map(Arc::new);
        Ok(Arc::new(Self {
            member: config(AlpnService::Member)?,
            join: config(AlpnService::Join)?,
            renew: config(AlpnService::Renew)?,
            raft: config(AlpnService::Raft)?,
            unauthenticated: ConnectionPermits::new(
                limits.unauthenticated,
                limits.unauthenticated_per_source,
            ),
            members: ConnectionPermits::new(limits.members, limits.per_member),
            managers: ConnectionPermits::new(limits.managers, limits.per_manager),
            grants: Mutex::default(),
            last_warning: Mutex::new(None),
            tls,
            service: handler,
            limits,
        }))
    }

    /// Serves connections until `stop` becomes true or its sender is dropped. The server then stops
    /// accepting, closes idle connections, and gives in-flight requests
    /// [`ServerLimits::shutdown_grace`] to finish.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, stop: watch::Receiver<bool>) {
        let mut connections = JoinSet::new();
        let mut stopped = pin!(wait_for_stop(stop.clone()));
        loop {
            tokio::select! {
                biased;
                () = &mut stopped => break,
                Some(_) = connections.join_next() => {}
                accepted = listener.accept() => match accepted {
                    Ok((stream, from)) => self.clone().accept(&mut connections, stream, from, &stop),
                    Err(error) => {
                        // Either this one connection failed or the process is out of file
                        // descriptors. Wait for other connections to close and free some.
                        tracing::warn!(%error, "failed to accept a control connection");
                        sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
        drop(listener);
        let all_finished = async { while connections.join_next().await.is_some() {} };
        if timeout(self.limits.shutdown_grace, all_finished)
            .await
            .is_err()
        {
            tracing::warn!(
                "closing control connections with requests still in progress at shutdown"
            );
        }
        connections.shutdown().await;
    }

    fn accept(
        self: Arc<Self>,
        connections: &mut JoinSet<()>,
        stream: TcpStream,
        from: SocketAddr,
        stop: &watch::Receiver<bool>,
    ) {
        match self.unauthenticated.try_acquire(from.ip().to_canonical()) {
            Ok(permit) => {
                let stop = stop.clone();
                connections.spawn(async move {
                    match self.serve_connection(stream, from, permit, stop).await {
                        Ok(()) => {}
                        Err(ended @ ConnectionError::Protocol(AlpnError::IncompatibleRelease { .. }))
                            if self.may_warn() =>
                        {
                            tracing::warn!(%from, error = %ended, "an agent with an incompatible release tried to connect");
                        }
                        Err(ended) => {
                            tracing::debug!(%from, error = %ended, "a control connection ended with an error");
                        }
                    }
                });
            }
            Err(error) => tracing::debug!(%from, %error, "rejected a control connection"),
        }
    }

    async fn serve_connection(
        &self,
        stream: TcpStream,
        from: SocketAddr,
        unauthenticated_permit: ConnectionPermit<IpAddr>,
        stop: watch::Receiver<bool>,
    ) -> Result<(), ConnectionError> {
        // Disable Nagle's algorithm, because the peer waits for each small message. A failure only
        // adds latency.
        let _ = stream.set_nodelay(true);
        keepalive::enable(&stream);
        let limit = self.limits.handshake_timeout;
        // The handshake's future holds several copies of the TLS state. The box frees that memory
        // before the connection becomes idle.
        let (service, mut stream) = tokio::select! {
            biased;
            () = wait_for_stop(stop.clone()) => return Ok(()),
            result = timeout(limit, Box::pin(self.handshake(stream))) => {
                result.map_err(|_| ConnectionError::HandshakeTimeout(limit))??
            }
        };
        let mut peer = ConnectedPeer::new(stream.get_ref().1.peer_certificates(), service);
        // The boxes keep the memory of the other services out of every member's connection.
        match service {
            AlpnService::Join => Box::pin(self.serve_join(&mut stream, from)).await?,
            AlpnService::Renew => {
                let caller = self.authenticate(&mut peer)?;
                Box::pin(self.serve_renewal(&mut stream, caller)).await?;
            }
            AlpnService::Member => {
                let _permit = self.admit_member(&mut peer, unauthenticated_permit)?;
                self.serve_member(&mut stream, &mut peer, stop).await?;
            }
            AlpnService::Raft => {
                let caller = self.authenticate(&mut peer)?;
                let _permit = self.managers.try_acquire(caller.node)?;
                drop(unauthenticated_permit);
                let handle = |caller, request| self.service.raft(caller, request);
                Box::pin(self.serve_requests(&mut stream, &mut peer, handle, |_| false, stop))
                    .await?;
            }
        }
        // Ignore errors: the peer may have closed the connection already.
        let _ = timeout(Duration::from_secs(1), stream.shutdown()).await;
        Ok(())
    }

    /// Authenticates a member, and exchanges the permit of its connection.
    fn admit_member(
        &self,
        peer: &mut ConnectedPeer,
        _unauthenticated: ConnectionPermit<IpAddr>,
    ) -> Result<ConnectionPermit<NodeId>, ConnectionError> {
        let caller = self.authenticate(peer)?;
        Ok(self.members.try_acquire(caller.node)?)
    }

    async fn serve_member(
        &self,
        stream: &mut dyn SecureStream,
        peer: &mut ConnectedPeer,
        stop: watch::Receiver<bool>,
    ) -> Result<(), ConnectionError> {
        let handle = |caller, request| self.service.member(caller, request);
        let is_long_poll = |request: &_| matches!(request, MemberRequest::WatchView { .. });
        self.serve_requests(stream, peer, handle, is_long_poll, stop)
            .await
    }

    /// Serves member requests over QUIC until `stop` becomes true or its sender is dropped.
    pub async fn serve_quic(
        self: Arc<Self>,
        endpoint: quinn::Endpoint,
        stop: watch::Receiver<bool>,
    ) {
        let mut connections = JoinSet::new();
        let mut stopped = pin!(wait_for_stop(stop.clone()));
        loop {
            let incoming = tokio::select! {
                biased;
                () = &mut stopped => break,
                Some(_) = connections.join_next() => continue,
                incoming = endpoint.accept() => incoming,
            };
            let Some(incoming) = incoming else { break };
            let (server, stop, from) = (self.clone(), stop.clone(), incoming.remote_address());
            connections.spawn(async move {
                if let Err(error) = server.serve_quic_connection(incoming, stop).await {
                    tracing::debug!(%from, %error, "a control connection ended with an error");
                }
            });
        }
        endpoint.close(0_u32.into(), b"");
        connections.shutdown().await;
    }

    async fn serve_quic_connection(
        &self,
        incoming: quinn::Incoming,
        stop: watch::Receiver<bool>,
    ) -> Result<(), ConnectionError> {
        let from = incoming.remote_address().ip().to_canonical();
        let permit = self.unauthenticated.try_acquire(from)?;
        let limit = self.limits.handshake_timeout;
        let connection = timeout(limit, incoming)
            .await
            .map_err(|_| ConnectionError::HandshakeTimeout(limit))?
            .map_err(|error| ConnectionError::Handshake(error.into()))?;
        let certificates = quic::peer_certificates(&connection);
        let mut peer = ConnectedPeer::new(Some(&certificates), AlpnService::Member);
        let _permit = self.admit_member(&mut peer, permit)?;
        // A client that only checks whether this node is up opens no stream.
        let opened = timeout(self.limits.idle_timeout, connection.accept_bi()).await;
        let Ok(Ok((send, receive))) = opened else {
            return Ok(());
        };
        let mut stream = tokio::io::join(receive, send);
        self.serve_member(&mut stream, &mut peer, stop).await
    }

    fn may_warn(&self) -> bool {
        let mut warned = self.last_warning.lock();
        let may = warned.is_none_or(|last| last.elapsed() >= MIN_WARNING_INTERVAL);
        if may {
            *warned = Some(Instant::now());
        }
        may
    }

    async fn handshake(
        &self,
        stream: TcpStream,
    ) -> Result<(AlpnService, TlsStream<TcpStream>), ConnectionError> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream)
            .await
            .map_err(ConnectionError::Handshake)?;
        let service = match AlpnService::from_client_hello(&start.client_hello()) {
            Ok(service) => service,
            Err(error) => {
                // Continue the handshake with an arbitrary service's configuration, so that rustls
                // sends the client a `no_application_protocol` alert.
                let _alerted = start.into_stream(self.member.clone()).await;
                return Err(error.into());
            }
        };
        self.service.refresh_members();
        let config = match service {
            AlpnService::Member => &self.member,
            AlpnService::Join => &self.join,
            AlpnService::Renew => &self.renew,
            AlpnService::Raft => &self.raft,
        };
        let stream = start
            .into_stream(config.clone())
            .await
            .map_err(ConnectionError::Handshake)?;
        Ok((service, stream))
    }

    /// Verifies the peer's certificate against the current member list and returns its identity.
    fn authenticate(&self, peer: &mut ConnectedPeer) -> Result<Caller, ConnectionError> {
        let now = self.tls.now().ok_or(ConnectionError::NoClock)?;
        let peer = peer.verify(&**self.tls.members(), now)?;
        Ok(Caller::from(&peer.identity))
    }

    async fn serve_join(
        &self,
        stream: &mut TlsStream<TcpStream>,
        from: SocketAddr,
    ) -> Result<(), ConnectionError> {
        let transfer = self.limits.transfer;
        // A joining client is not authenticated yet, so it gets a shorter idle timeout than a
        // member.
        if let Some(request) = frame::receive(stream, transfer.base, transfer).await? {
            match self.with_timeout(self.service.join(from, request)).await? {
                JoinResponse::Joined(grant) => {
                    let encoded = self.grants.lock().encode(&grant);
                    frame::send_encoded::<JoinResponse>(stream, &encoded, transfer).await?;
                }
                rejection => frame::send(stream, &rejection, transfer).await?,
            }
        }
        Ok(())
    }

    async fn serve_renewal(
        &self,
        stream: &mut TlsStream<TcpStream>,
        caller: Caller,
    ) -> Result<(), ConnectionError> {
        let transfer = self.limits.transfer;
        if let Some(request) = frame::receive(stream, transfer.base, transfer).await? {
            let response = self
                .with_timeout(self.service.renew(caller, request))
                .await?;
            frame::send(stream, &response, transfer).await?;
        }
        Ok(())
    }

    /// Serves requests one at a time until the peer disconnects or fails re-authentication.
    async fn serve_requests<'a, Q: ControlMessage, A: ControlMessage>(
        &'a self,
        mut stream: &mut dyn SecureStream,
        peer: &mut ConnectedPeer,
        handle: impl Fn(Caller, Q) -> BoxFuture<'a, A>,
        is_long_poll: impl Fn(&Q) -> bool,
        stop: watch::Receiver<bool>,
    ) -> Result<(), ConnectionError> {
        let ServerLimits {
            idle_timeout,
            recheck_interval,
            transfer,
            ..
        } = self.limits;
        let mut stopped = pin!(wait_for_stop(stop));
        loop {
            let request = {
                let mut request = pin!(frame::receive(&mut stream, idle_timeout, transfer));
                loop {
                    tokio::select! {
                        biased;
                        () = &mut stopped => return Ok(()),
                        request = &mut request => break request?,
                        // A timer that outlived this loop would wake the task in every long poll.
                        () = sleep(recheck_interval) => {
                            self.authenticate(peer)?;
                        }
                    }
                }
            };
            let Some(request) = request else {
                return Ok(());
            };
            let caller = self.authenticate(peer)?;
            // A long poll is cancelled at shutdown, so that it does not delay the shutdown.
            let is_long_poll = is_long_poll(&request);
            let response = tokio::select! {
                biased;
                () = &mut stopped, if is_long_poll => return Ok(()),
                response = self.with_timeout(handle(caller, request)) => response?,
            };
            frame::send(&mut stream, &response, transfer).await?;
        }
    }

    async fn with_timeout<T>(&self, response: BoxFuture<'_, T>) -> Result<T, ConnectionError> {
        let time = self.limits.handler_timeout;
        timeout(time, response)
            .await
            .map_err(|_| ConnectionError::HandlerTimeout(time))
    }
}

/// Completes when shutdown is requested.
async fn wait_for_stop(mut stop: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also counts as a shutdown request.
    let _ = stop.wait_for(|stop| *stop).await;
}
