//! The server of the control channel: accepts connections and answers their requests.
//!
//! A connection takes a permit for strangers until its peer is known to be a member, and then one
//! for members. Every wait has a limit: for the whole handshake, for each whole request, for the
//! answer, and for the peer to receive it.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use overlay_core::{
    cluster::id::NodeId,
    control::{
        handler::Caller,
        join::{JoinRequest, JoinResponse},
        member::{MemberRequest, MemberResponse},
        message::ControlMessage,
        raft::{RaftRequest, RaftResponse},
        renew::{RenewRequest, RenewResponse},
    },
};
use rustls::{ServerConfig, pki_types::CertificateDer, server::Acceptor};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use super::{
    connection_permits::{ConnectionPermit, ConnectionPermits, NoConnectionPermit},
    frame::{self, FrameError},
    limits::ServerLimits,
    silence,
};
use crate::daemon::tls::{self, AlpnError, AlpnService, PeerError, Tls};

/// Answers the requests. A request that is not answered within [`ServerLimits::answer`] is dropped
/// where it waits.
pub trait ControlService: Send + Sync + 'static {
    fn join(&self, from: SocketAddr, request: JoinRequest) -> BoxFuture<'_, JoinResponse>;
    fn renew(&self, caller: Caller, request: RenewRequest) -> BoxFuture<'_, RenewResponse>;
    fn member(&self, caller: Caller, request: MemberRequest) -> BoxFuture<'_, MemberResponse>;
    /// Answers a raft request. The caller is a manager.
    fn raft(&self, caller: Caller, request: RaftRequest) -> BoxFuture<'_, RaftResponse>;
}

/// Why this side ended a connection, or why it broke.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    /// The handshake failed. The source error says who the peer is or claims to be.
    #[error("the TLS handshake failed: {0}")]
    Handshake(#[source] io::Error),
    /// The handshake took too long.
    #[error("the TLS handshake did not complete within {0:?}")]
    Stalled(Duration),
    #[error(transparent)]
    NotServed(#[from] AlpnError),
    #[error(transparent)]
    NoPermit(#[from] NoConnectionPermit),
    /// The peer is not admitted any more.
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The answer took too long.
    #[error("the request did not complete within {0:?}")]
    NoAnswer(Duration),
    /// The validity of certificates cannot be checked without a clock.
    #[error("cannot read this host's clock")]
    NoClock,
}

/// The server of all services of the control channel, at one address.
pub struct ControlServer {
    tls: Tls,
    member: Arc<ServerConfig>,
    join: Arc<ServerConfig>,
    renew: Arc<ServerConfig>,
    raft: Arc<ServerConfig>,
    service: Arc<dyn ControlService>,
    limits: ServerLimits,
    strangers: Arc<ConnectionPermits<IpAddr>>,
    members: Arc<ConnectionPermits<NodeId>>,
    managers: Arc<ConnectionPermits<NodeId>>,
    /// When the log last warned of a peer of another release. The warnings are limited because any
    /// stranger can cause them.
    warned: Mutex<Option<Instant>>,
}

/// The shortest time between two warnings of peers of other releases.
const WARN_EVERY: Duration = Duration::from_secs(60);

impl ControlServer {
    pub fn new(
        tls: Tls,
        host: Arc<dyn ControlService>,
        limits: ServerLimits,
    ) -> Result<Arc<Self>, rustls::Error> {
        let config = |service| tls.server_config(service).map(Arc::new);
        Ok(Arc::new(Self {
            member: config(AlpnService::Member)?,
            join: config(AlpnService::Join)?,
            renew: config(AlpnService::Renew)?,
            raft: config(AlpnService::Raft)?,
            strangers: ConnectionPermits::new(limits.strangers, limits.strangers_per_source),
            members: ConnectionPermits::new(limits.members, limits.per_member),
            managers: ConnectionPermits::new(limits.managers, limits.per_manager),
            warned: Mutex::new(None),
            tls,
            service: host,
            limits,
        }))
    }

    /// Serves until `stop` is true or its sender is gone. Then it accepts no more connections,
    /// closes the silent ones, and answers requests under way within [`ServerLimits::grace`].
    pub async fn serve(self: Arc<Self>, listener: TcpListener, stop: watch::Receiver<bool>) {
        let mut connections = JoinSet::new();
        let mut stopped = pin!(stopped(stop.clone()));
        loop {
            tokio::select! {
                biased;
                () = &mut stopped => break,
                Some(_) = connections.join_next() => {}
                accepted = listener.accept() => match accepted {
                    Ok((stream, from)) => self.clone().accept(&mut connections, stream, from, &stop),
                    Err(error) => {
                        // Either this connection failed or no more files can be opened; connections
                        // that end free some.
                        tracing::warn!(%error, "failed to accept a control connection");
                        sleep(Duration::from_millis(100)).await;
                    }
                }
            }
        }
        drop(listener);
        let all_ended = async { while connections.join_next().await.is_some() {} };
        if timeout(self.limits.grace, all_ended).await.is_err() {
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
        match self.strangers.take(from.ip().to_canonical()) {
            Ok(permit) => {
                let stop = stop.clone();
                connections.spawn(async move {
                    match self.talk(stream, from, permit, stop).await {
                        Ok(()) => {}
                        Err(ended @ Ended::NotServed(AlpnError::IncompatibleRelease { .. }))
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

    async fn talk(
        &self,
        stream: TcpStream,
        from: SocketAddr,
        stranger: ConnectionPermit<IpAddr>,
        stop: watch::Receiver<bool>,
    ) -> Result<(), Ended> {
        // A peer waits for each small message. If this fails, messages arrive later and nothing
        // else changes.
        let _ = stream.set_nodelay(true);
        silence::notice(&stream);
        let stalled = self.limits.handshake;
        let (service, mut stream) = tokio::select! {
            biased;
            () = stopped(stop.clone()) => return Ok(()),
            shaken = timeout(stalled, self.shake_hands(stream)) => {
                shaken.map_err(|_| Ended::Stalled(stalled))??
            }
        };
        let certificates = stream.get_ref().1.peer_certificates().map(|shown| {
            shown
                .iter()
                .map(|der| der.clone().into_owned())
                .collect::<Vec<_>>()
        });
        match service {
            AlpnService::Join => self.answer_join(&mut stream, from).await?,
            AlpnService::Renew => {
                let caller = self.caller(certificates.as_deref(), service)?;
                self.answer_renewal(&mut stream, caller).await?;
            }
            AlpnService::Member => {
                let caller = self.caller(certificates.as_deref(), service)?;
                let _permit = self.members.take(caller.node)?;
                drop(stranger);
                let answer = |caller, request| self.service.member(caller, request);
                let waits = |request: &_| matches!(request, MemberRequest::WatchView { .. });
                let shown = certificates.as_deref();
                self.answer_all(&mut stream, shown, service, answer, waits, stop)
                    .await?;
            }
            AlpnService::Raft => {
                let caller = self.caller(certificates.as_deref(), service)?;
                let _permit = self.managers.take(caller.node)?;
                drop(stranger);
                let answer = |caller, request| self.service.raft(caller, request);
                let shown = certificates.as_deref();
                self.answer_all(&mut stream, shown, service, answer, |_| false, stop)
                    .await?;
            }
        }
        // The peer may have closed the connection already.
        let _ = timeout(Duration::from_secs(1), stream.shutdown()).await;
        Ok(())
    }

    fn may_warn(&self) -> bool {
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        let may = warned.is_none_or(|last| last.elapsed() >= WARN_EVERY);
        if may {
            *warned = Some(Instant::now());
        }
        may
    }

    async fn shake_hands(
        &self,
        stream: TcpStream,
    ) -> Result<(AlpnService, TlsStream<TcpStream>), Ended> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream)
            .await
            .map_err(Ended::Handshake)?;
        let service = match AlpnService::from_client_hello(&start.client_hello()) {
            Ok(service) => service,
            Err(not_served) => {
                // Any service refuses an unknown protocol with an alert that tells the client.
                let _alerted = start.into_stream(self.member.clone()).await;
                return Err(not_served.into());
            }
        };
        let config = match service {
            AlpnService::Member => &self.member,
            AlpnService::Join => &self.join,
            AlpnService::Renew => &self.renew,
            AlpnService::Raft => &self.raft,
        };
        let stream = start
            .into_stream(config.clone())
            .await
            .map_err(Ended::Handshake)?;
        Ok((service, stream))
    }

    /// The peer at the other end, if it is still admitted.
    fn caller(
        &self,
        certificates: Option<&[CertificateDer<'_>]>,
        service: AlpnService,
    ) -> Result<Caller, Ended> {
        let now = self.tls.now().ok_or(Ended::NoClock)?;
        let peer = tls::peer(certificates, service, &**self.tls.members(), now)?;
        Ok(Caller::from(&peer.identity))
    }

    async fn answer_join(
        &self,
        stream: &mut TlsStream<TcpStream>,
        from: SocketAddr,
    ) -> Result<(), Ended> {
        let pace = self.limits.pace;
        // A client that joins has only a token, so it may not be silent for as long as a member.
        if let Some(request) = frame::receive(stream, pace.base, pace).await? {
            let response = self.wait(self.service.join(from, request)).await?;
            frame::send(stream, &response, pace).await?;
        }
        Ok(())
    }

    async fn answer_renewal(
        &self,
        stream: &mut TlsStream<TcpStream>,
        caller: Caller,
    ) -> Result<(), Ended> {
        let pace = self.limits.pace;
        if let Some(request) = frame::receive(stream, pace.base, pace).await? {
            let response = self.wait(self.service.renew(caller, request)).await?;
            frame::send(stream, &response, pace).await?;
        }
        Ok(())
    }

    /// Answers one request after the other, as long as the peer is admitted.
    async fn answer_all<'a, Q: ControlMessage, A: ControlMessage>(
        &'a self,
        stream: &mut TlsStream<TcpStream>,
        certificates: Option<&[CertificateDer<'_>]>,
        service: AlpnService,
        answer: impl Fn(Caller, Q) -> BoxFuture<'a, A>,
        waits: impl Fn(&Q) -> bool,
        stop: watch::Receiver<bool>,
    ) -> Result<(), Ended> {
        let ServerLimits { idle, pace, .. } = self.limits;
        let mut stopped = pin!(stopped(stop));
        let mut recheck = interval(self.limits.recheck);
        recheck.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let request = {
                let mut request = pin!(frame::receive(stream, idle, pace));
                loop {
                    tokio::select! {
                        biased;
                        () = &mut stopped => return Ok(()),
                        request = &mut request => break request?,
                        _ = recheck.tick() => {
                            self.caller(certificates, service)?;
                        }
                    }
                }
            };
            let Some(request) = request else {
                return Ok(());
            };
            let caller = self.caller(certificates, service)?;
            // A request that waits for changes does not delay the server's stop.
            let waits = waits(&request);
            let response = tokio::select! {
                biased;
                () = &mut stopped, if waits => return Ok(()),
                response = self.wait(answer(caller, request)) => response?,
            };
            frame::send(stream, &response, pace).await?;
        }
    }

    async fn wait<T>(&self, answer: BoxFuture<'_, T>) -> Result<T, Ended> {
        let time = self.limits.answer;
        timeout(time, answer)
            .await
            .map_err(|_| Ended::NoAnswer(time))
    }
}

/// Returns when the server must stop.
async fn stopped(mut stop: watch::Receiver<bool>) {
    // An error means that the sender is gone, which also stops the server.
    let _ = stop.wait_for(|stop| *stop).await;
}
