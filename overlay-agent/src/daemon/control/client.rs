//! The client of the control channel: calls a node by its id and checks its answers.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use overlay_core::{
    cluster::{
        id::{ClusterId, EpochName, NodeId},
        identity::{
            Role,
            certificate::{self, CertificateError, CertificateIdentity},
            csr::{CertificateRequest, CsrError},
            trust::{RootDigest, TrustBundle},
        },
    },
    control::{
        join::{JoinAdmissionError, JoinGrant, JoinParams, JoinRequest, JoinResponse},
        member::{MemberRequest, MemberRequestError, MemberResponse},
        renew::{CertificateRenewalError, RenewRequest, RenewResponse, RenewedCertificate},
        secrets::SecretsResponseError,
    },
    diagnostic::REMEDY,
    key::{
        rotation::{Acknowledgement, RotationDigest},
        schedule::EpochSecrets,
    },
    network::blocks::AddressReleaseRequest,
    replicated::{
        command::{Command, CommandOutcome},
        view::{ViewUpdate, ViewVersion},
    },
};
use rustls::{
    AlertDescription, ClientConfig,
    pki_types::{CertificateDer, ServerName},
    time_provider::TimeProvider,
};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    frame::{self, FrameError},
    keepalive,
    limits::ClientLimits,
};
use crate::daemon::tls::{self, AlpnService, PeerError, Tls, join_server_name, server_name};

/// Why a call to a node failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The TCP connection failed.
    #[error("cannot connect to the node at {address}: {error}")]
    Connect {
        address: SocketAddr,
        error: io::Error,
    },
    /// One side does not trust the other.
    #[error("TLS handshake with {address} failed: {error}")]
    Handshake {
        address: SocketAddr,
        error: io::Error,
    },
    /// The other side does not trust this node, and its alert says why.
    #[error("{address} rejected this node ({alert:?}){REMEDY}{}", alert_remedy(*.alert))]
    Alert {
        address: SocketAddr,
        alert: AlertDescription,
    },
    /// The node did not answer in time.
    #[error("{address} did not respond within {time:?} ({stage})")]
    Timeout {
        address: SocketAddr,
        stage: &'static str,
        time: Duration,
    },
    #[error("no response from {address}: {error}")]
    Frame {
        address: SocketAddr,
        error: FrameError,
    },
    /// The node closed the connection instead of answering: it is stopping, is too busy, or does
    /// not admit this node.
    #[error(
        "{address} closed the connection without responding{REMEDY}try again, or use another node"
    )]
    Closed { address: SocketAddr },
    /// An earlier request on this connection was dropped half-way.
    #[error("an earlier request on this connection did not complete{REMEDY}open a new connection")]
    Broken,
    /// The answer belongs to another kind of request.
    #[error(
        "node {node} sent an unexpected type of response{REMEDY}upgrade the node that runs the \
         older release"
    )]
    Unexpected { node: NodeId },
    /// The peer is not trusted any more.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// Only a manager may answer this request.
    #[error(
        "node {node} is not a manager, and only managers are trusted for this \
         request{REMEDY}send the request to a manager"
    )]
    NotManager { node: NodeId },
    #[error("cannot read this host's clock")]
    NoClock,
    /// The manager refused the join.
    #[error("the join request was rejected: {0}")]
    JoinRejected(Box<JoinAdmissionError>),
    #[error("certificate renewal was rejected: {0}")]
    RenewRejected(CertificateRenewalError),
    #[error(transparent)]
    Rejected(Box<MemberRequestError>),
    /// This node's own request for a certificate is invalid.
    #[error(transparent)]
    Request(#[from] CsrError),
    /// The certificate that the manager issued is invalid.
    #[error("the manager issued an invalid certificate: {0}")]
    InvalidCertificate(#[from] CertificateError),
    /// The parts of an answer contradict each other.
    #[error("the manager's response is inconsistent: {0}")]
    Inconsistent(&'static str),
    #[error(transparent)]
    Secrets(#[from] SecretsResponseError),
    #[error("failed to set up TLS: {0}")]
    Tls(#[from] rustls::Error),
}

/// How long to read what a broken connection had received before it broke.
const ALERT_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// What the operator can do about an alert of the other side.
fn alert_remedy(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateRevoked => {
            "this node was evicted; it can only rejoin with a new node key and a join token"
        }
        AlertDescription::CertificateExpired => {
            "by the remote node's clock, this node's certificate has expired or is not valid \
             yet; compare the clocks of the two hosts (an expired certificate is renewed \
             automatically)"
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "the remote node does not recognize this node or its root CA; check the remote \
             agent's log (if this node has just joined, the connection is retried automatically)"
        }
        AlertDescription::NoApplicationProtocol => {
            "the two nodes have no protocol in common, because they are more than one release \
             apart; compare `overlay --version` and upgrade the older node"
        }
        _ => "check the remote agent's log",
    }
}

/// Calls other members of the cluster.
#[derive(Clone)]
pub struct ControlClient {
    tls: Tls,
    member: TlsConnector,
    renew: TlsConnector,
    pub(super) raft: TlsConnector,
    pub(super) limits: ClientLimits,
    /// Test nodes share a process, so they listen elsewhere than at the documentation addresses by
    /// which they are known.
    #[cfg(test)]
    pub address_overrides: AddressOverrides,
}

/// Where a node really listens, by the address under which it is known.
#[cfg(test)]
pub type AddressOverrides =
    Arc<std::sync::RwLock<std::collections::BTreeMap<SocketAddr, SocketAddr>>>;

impl ControlClient {
    pub fn new(tls: Tls, limits: ClientLimits) -> Result<Self, rustls::Error> {
        let connector = |service| {
            tls.client_config(service)
                .map(|config| TlsConnector::from(Arc::new(config)))
        };
        Ok(Self {
            member: connector(AlpnService::Member)?,
            renew: connector(AlpnService::Renew)?,
            raft: connector(AlpnService::Raft)?,
            tls,
            limits,
            #[cfg(test)]
            address_overrides: AddressOverrides::default(),
        })
    }

    pub const fn tls(&self) -> &Tls {
        &self.tls
    }

    #[cfg(not(test))]
    pub(super) const fn dial_address(&self, address: SocketAddr) -> SocketAddr {
        address
    }

    #[cfg(test)]
    pub(super) fn dial_address(&self, address: SocketAddr) -> SocketAddr {
        let overrides = self.address_overrides.read().unwrap();
        overrides.get(&address).copied().unwrap_or(address)
    }

    /// Connects to `node`, and to no other that may answer at `address`.
    pub async fn connect(
        &self,
        address: SocketAddr,
        node: NodeId,
    ) -> Result<ControlConnection, ClientError> {
        let dial = self.dial_address(address);
        let stream = connect_tls(&self.member, dial, server_name(node), self.limits).await?;
        let connection = ControlConnection {
            certificates: peer_certificates(&stream),
            stream,
            address,
            node,
            tls: self.tls.clone(),
            limits: self.limits,
            broken: false,
        };
        connection.peer_role()?;
        Ok(connection)
    }

    /// Renews a certificate that has expired, at a manager. `request` is the request for a
    /// certificate, as DER. [`ControlConnection::renew`] renews one that is still valid.
    pub async fn renew(
        &self,
        address: SocketAddr,
        node: NodeId,
        request: Vec<u8>,
    ) -> Result<RenewedCertificate, ClientError> {
        let own = CertificateRequest::parse(&request)?.node_id();
        let mut stream = connect_tls(&self.renew, address, server_name(node), self.limits).await?;
        let now = self.tls.now().ok_or(ClientError::NoClock)?;
        let chain = peer_certificates(&stream);
        let peer = tls::verify_peer(
            Some(&chain),
            AlpnService::Member,
            &**self.tls.members(),
            now,
        )?;
        if peer.admission.role != Role::Manager {
            return Err(ClientError::NotManager { node });
        }
        let request = RenewRequest::Renew { request };
        let response = exchange(&mut stream, &request, address, self.limits).await?;
        shutdown_tls(&mut stream).await;
        match response {
            RenewResponse::Renewed(renewed) => check_renewed(*renewed, own, &self.tls),
            RenewResponse::Rejected(rejection) => Err(ClientError::RenewRejected(rejection)),
        }
    }
}

/// Whether a manager answers at the address, whose cluster has or had this root.
pub async fn is_manager_reachable(
    address: SocketAddr,
    root: RootDigest,
    clock: Arc<dyn TimeProvider>,
    limits: ClientLimits,
) -> bool {
    let Ok(config) = tls::join_client_config(root, clock) else {
        return false;
    };
    let connector = TlsConnector::from(Arc::new(config));
    match connect_tls(&connector, address, join_server_name(), limits).await {
        Ok(mut stream) => {
            shutdown_tls(&mut stream).await;
            true
        }
        // Its root may have changed since.
        Err(error) => matches!(
            error,
            ClientError::Handshake { .. } | ClientError::Alert { .. }
        ),
    }
}

/// Joins the cluster of the token at a manager, which must be `cluster` if that is given. Returns the manager's identity and its answer: a
/// certificate for the key of the request, and roots that include the token's.
pub async fn join(
    address: SocketAddr,
    join: JoinParams,
    cluster: Option<ClusterId>,
    clock: Arc<dyn TimeProvider>,
    limits: ClientLimits,
) -> Result<(CertificateIdentity, JoinGrant), ClientError> {
    join_from(None, address, join, cluster, clock, limits).await
}

/// Does a [`join`] from the local address `source`. Without a source address, the routing table chooses it.
pub async fn join_from(
    source: Option<IpAddr>,
    address: SocketAddr,
    join: JoinParams,
    cluster: Option<ClusterId>,
    clock: Arc<dyn TimeProvider>,
    limits: ClientLimits,
) -> Result<(CertificateIdentity, JoinGrant), ClientError> {
    let own = CertificateRequest::parse(&join.request)?.node_id();
    let root = join.token.root;
    let config: ClientConfig = tls::join_client_config(root, clock.clone())?;
    let connector = TlsConnector::from(Arc::new(config));
    let mut stream =
        connect_tls_from(source, &connector, address, join_server_name(), limits).await?;
    let now = tls::now(&*clock).ok_or(ClientError::NoClock)?;
    let chain = peer_certificates(&stream);
    let (pinned, manager) = tls::verify_join_manager(Some(&chain), root, now)?;
    if cluster.is_some_and(|cluster| cluster != pinned.cluster()) {
        return Err(ClientError::Inconsistent(
            "the manager belongs to a different cluster than this node",
        ));
    }
    let request = JoinRequest::Join(Box::new(join));
    let response = exchange(&mut stream, &request, address, limits).await?;
    shutdown_tls(&mut stream).await;
    let joined = match response {
        JoinResponse::Joined(joined) => *joined,
        JoinResponse::Rejected(rejection) => return Err(ClientError::JoinRejected(rejection)),
    };
    let identity = certificate::verify(&joined.certificate, &joined.trust, now)?;
    check_joined(&joined, &identity, own, &pinned, root)?;
    Ok((manager, joined))
}

fn check_joined(
    joined: &JoinGrant,
    identity: &CertificateIdentity,
    own: NodeId,
    pinned: &TrustBundle,
    root: RootDigest,
) -> Result<(), ClientError> {
    let cluster = pinned.cluster();
    let fault = if joined.trust.get(root).is_none() {
        "the join token's root CA is not among the trusted root CAs"
    } else if [joined.cluster, joined.trust.cluster(), joined.view.cluster] != [cluster; 3] {
        "the response names a different cluster than the manager's certificate"
    } else if joined.view.trust != joined.trust {
        "the cluster state lists different root CAs"
    } else if identity.node != own || joined.view.node != own {
        "the response is meant for another node"
    } else if identity.role != joined.role {
        "the certificate has a different role than the response"
    } else if joined.view.peers.get(&own).map(|peer| peer.index) != Some(joined.index) {
        "the cluster state does not list this node under its assigned index"
    } else {
        return Ok(());
    };
    Err(ClientError::Inconsistent(fault))
}

fn check_renewed(
    renewed: RenewedCertificate,
    own: NodeId,
    tls: &Tls,
) -> Result<RenewedCertificate, ClientError> {
    let now = tls.now().ok_or(ClientError::NoClock)?;
    let identity = certificate::verify(&renewed.certificate, &renewed.trust, now)?;
    if renewed.trust.cluster() != tls.members().trust().cluster() {
        return Err(ClientError::Inconsistent(
            "the root CAs belong to another cluster",
        ));
    }
    if identity.node != own || identity.role != renewed.role {
        return Err(ClientError::Inconsistent(
            "the certificate is for another node or role",
        ));
    }
    Ok(renewed)
}

/// A connection to a member, for one request after the other.
pub struct ControlConnection {
    stream: TlsStream<TcpStream>,
    certificates: Vec<CertificateDer<'static>>,
    address: SocketAddr,
    node: NodeId,
    tls: Tls,
    limits: ClientLimits,
    /// Whether a request was sent and its answer not read. The next request would get that answer.
    broken: bool,
}

impl ControlConnection {
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Whether the connection can take another request.
    pub const fn is_usable(&self) -> bool {
        !self.broken
    }

    /// Sends any request. The methods below also check the answer.
    pub async fn request(
        &mut self,
        request: &MemberRequest,
    ) -> Result<MemberResponse, ClientError> {
        if self.broken {
            return Err(ClientError::Broken);
        }
        self.peer_role()?;
        // The connection also counts as broken if this future is dropped half-way.
        self.broken = true;
        let response = exchange(&mut self.stream, request, self.address, self.limits).await?;
        self.broken = false;
        match response {
            MemberResponse::Rejected(rejection) => Err(ClientError::Rejected(rejection)),
            response => Ok(response),
        }
    }

    /// Gets the changes of the view since `have`, or the whole view.
    pub async fn pull_view(
        &mut self,
        have: Option<ViewVersion>,
    ) -> Result<ViewUpdate, ClientError> {
        match self
            .request_from_manager(&MemberRequest::PullView { have })
            .await?
        {
            MemberResponse::View(update) => Ok(update),
            _ => Err(self.unexpected()),
        }
    }

    /// Gets the changes of the view since `have`, as soon as there are some. The answer is empty if
    /// that takes long.
    pub async fn watch_view(&mut self, have: ViewVersion) -> Result<ViewUpdate, ClientError> {
        match self
            .request_from_manager(&MemberRequest::WatchView { have })
            .await?
        {
            MemberResponse::View(update) => Ok(update),
            _ => Err(self.unexpected()),
        }
    }

    /// Gets the secrets of those of `epochs` that are live, each checked against its epoch's name.
    pub async fn pull_secrets(
        &mut self,
        epochs: Vec<EpochName>,
    ) -> Result<Vec<(EpochName, EpochSecrets)>, ClientError> {
        let requested = epochs.clone();
        let request = MemberRequest::PullSecrets { epochs };
        match self.request_from_manager(&request).await? {
            MemberResponse::Secrets(handout) => Ok(handout.into_verified(&requested)?),
            _ => Err(self.unexpected()),
        }
    }

    /// Gets a new certificate for the key of `request`, which must be this node's own.
    pub async fn renew(&mut self, request: Vec<u8>) -> Result<RenewedCertificate, ClientError> {
        let own = CertificateRequest::parse(&request)?.node_id();
        match self
            .request_from_manager(&MemberRequest::Renew { request })
            .await?
        {
            MemberResponse::Renewed(renewed) => check_renewed(*renewed, own, &self.tls),
            _ => Err(self.unexpected()),
        }
    }

    pub async fn acknowledge(&mut self, message: Acknowledgement) -> Result<(), ClientError> {
        match self.request(&MemberRequest::Acknowledge(message)).await? {
            MemberResponse::Accepted => Ok(()),
            _ => Err(self.unexpected()),
        }
    }

    pub async fn report(&mut self, digest: RotationDigest) -> Result<(), ClientError> {
        match self
            .request_from_manager(&MemberRequest::ReportDigest(digest))
            .await?
        {
            MemberResponse::Accepted => Ok(()),
            _ => Err(self.unexpected()),
        }
    }

    /// Sends one message of an anti-entropy exchange and returns the answer.
    pub async fn sync(&mut self, message: Vec<u8>) -> Result<Vec<u8>, ClientError> {
        match self.request(&MemberRequest::Sync(message)).await? {
            MemberResponse::Sync(response) => Ok(response),
            _ => Err(self.unexpected()),
        }
    }

    /// Asks the node about itself.
    pub async fn query_overview(&mut self, request: Vec<u8>) -> Result<Vec<u8>, ClientError> {
        match self.request(&MemberRequest::Overview(request)).await? {
            MemberResponse::Overview(response) => Ok(response),
            _ => Err(self.unexpected()),
        }
    }

    /// Asks the node to return an address to the managers.
    pub async fn request_address(
        &mut self,
        address: AddressReleaseRequest,
    ) -> Result<(), ClientError> {
        match self
            .request(&MemberRequest::ReleaseAddress(address))
            .await?
        {
            MemberResponse::Accepted => Ok(()),
            _ => Err(self.unexpected()),
        }
    }

    /// Asks a manager to put a command in the log. `forwarded` says that the caller is a manager
    /// that does not lead.
    pub async fn propose(
        &mut self,
        command: Command,
        forwarded: bool,
    ) -> Result<CommandOutcome, ClientError> {
        let command = Box::new(command);
        let request = MemberRequest::Propose { command, forwarded };
        match self.request_from_manager(&request).await? {
            MemberResponse::Outcome(outcome) => Ok(*outcome),
            _ => Err(self.unexpected()),
        }
    }

    /// Ends the connection with a TLS alert.
    pub async fn close(mut self) {
        shutdown_tls(&mut self.stream).await;
    }

    /// Sends any request, but only if the peer is a manager.
    pub async fn request_from_manager(
        &mut self,
        request: &MemberRequest,
    ) -> Result<MemberResponse, ClientError> {
        if self.peer_role()? != Role::Manager {
            return Err(ClientError::NotManager { node: self.node });
        }
        self.request(request).await
    }

    /// The peer's present role. The peer may have been evicted since the handshake.
    fn peer_role(&self) -> Result<Role, ClientError> {
        let now = self.tls.now().ok_or(ClientError::NoClock)?;
        let members = &**self.tls.members();
        let peer = tls::verify_peer(Some(&self.certificates), AlpnService::Member, members, now)?;
        Ok(peer.admission.role)
    }

    const fn unexpected(&self) -> ClientError {
        ClientError::Unexpected { node: self.node }
    }
}

pub(super) fn peer_certificates(stream: &TlsStream<TcpStream>) -> Vec<CertificateDer<'static>> {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    chain.iter().map(|der| der.clone().into_owned()).collect()
}

pub(super) async fn connect_tls(
    connector: &TlsConnector,
    address: SocketAddr,
    name: ServerName<'static>,
    limits: ClientLimits,
) -> Result<TlsStream<TcpStream>, ClientError> {
    connect_tls_from(None, connector, address, name, limits).await
}

async fn connect_tcp(source: Option<IpAddr>, address: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(source) = source {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    socket.connect(address).await
}

async fn connect_tls_from(
    source: Option<IpAddr>,
    connector: &TlsConnector,
    address: SocketAddr,
    name: ServerName<'static>,
    limits: ClientLimits,
) -> Result<TlsStream<TcpStream>, ClientError> {
    let timed_out = |stage, time| {
        move |_| ClientError::Timeout {
            address,
            stage,
            time,
        }
    };
    let stream = timeout(limits.connect_timeout, connect_tcp(source, address))
        .await
        .map_err(timed_out("connect", limits.connect_timeout))?
        .map_err(|error| ClientError::Connect { address, error })?;
    // A peer waits for each small message. If this fails, messages arrive later and nothing else
    // changes.
    let _ = stream.set_nodelay(true);
    keepalive::enable(&stream);
    timeout(limits.handshake_timeout, connector.connect(name, stream))
        .await
        .map_err(timed_out("handshake", limits.handshake_timeout))?
        .map_err(|error| match received_alert(&error) {
            Some(alert) => ClientError::Alert { address, alert },
            None => ClientError::Handshake {
                address,
                error: unwrap_peer_error(error),
            },
        })
}

/// Sends `request` and waits for the answer to it.
pub(super) async fn exchange<Q, A>(
    stream: &mut TlsStream<TcpStream>,
    request: &Q,
    address: SocketAddr,
    limits: ClientLimits,
) -> Result<A, ClientError>
where
    Q: overlay_core::control::message::ControlMessage,
    A: overlay_core::control::message::ControlMessage,
{
    let exchange = async {
        match frame::send(stream, request, limits.transfer).await {
            Ok(()) => frame::receive(stream, limits.response_timeout, limits.transfer).await,
            // A server that refuses its client may close the connection before the whole request is
            // sent. Its alert came first and can still be read.
            Err(FrameError::Io(broken)) => {
                match frame::receive::<A>(stream, ALERT_READ_TIMEOUT, limits.transfer).await {
                    Err(FrameError::Io(error)) if received_alert(&error).is_some() => {
                        Err(error.into())
                    }
                    _ => Err(broken.into()),
                }
            }
            Err(error) => Err(error),
        }
    };
    match exchange.await {
        Ok(Some(response)) => Ok(response),
        Ok(None) => Err(ClientError::Closed { address }),
        Err(FrameError::IdleTimeout(time)) => Err(ClientError::Timeout {
            address,
            stage: "request",
            time,
        }),
        Err(FrameError::Io(error)) => Err(match received_alert(&error) {
            Some(alert) => ClientError::Alert { address, alert },
            None => ClientError::Frame {
                address,
                error: error.into(),
            },
        }),
        Err(error) => Err(ClientError::Frame { address, error }),
    }
}

/// The alert that ended the connection, if the peer sent one. In TLS 1.3 a server refuses its
/// client after the client has finished the handshake.
fn received_alert(error: &io::Error) -> Option<AlertDescription> {
    let inner = error.get_ref()?;
    let tls = inner
        .downcast_ref::<rustls::Error>()
        .or_else(|| inner.source()?.downcast_ref())?;
    match tls {
        rustls::Error::AlertReceived(alert) => Some(*alert),
        _ => None,
    }
}

/// The reason for which this node refuses the other side. TLS would print its debug form.
fn unwrap_peer_error(error: io::Error) -> io::Error {
    let inner = error.get_ref();
    let refusal = match inner.and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other))) => {
            other.0.downcast_ref::<PeerError>().cloned()
        }
        _ => None,
    };
    refusal.map_or(error, io::Error::other)
}

/// Ends the connection with a TLS alert. The peer may be gone already.
pub(super) async fn shutdown_tls(stream: &mut TlsStream<TcpStream>) {
    let _ = timeout(Duration::from_secs(1), stream.shutdown()).await;
}
