//! Client side of the control channel: connects to a node by its ID, sends requests and validates
//! the responses.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use overlay_cluster::{
    id::{ClusterId, EpochName, NodeId},
    identity::{
        Role,
        certificate::{self, CertificateError, CertificateIdentity},
        csr::{CertificateRequest, CsrError},
        trust::{RootDigest, TrustBundle},
    },
    key::{
        schedule::EpochSecrets,
        sealed::{UnsealKey, UnsealRequest},
    },
    network::blocks::AddressReleaseRequest,
    replicated::{
        command::{Command, CommandOutcome},
        shared_secrets::SharedSecrets,
        view::{ViewUpdate, ViewVersion},
    },
};
use overlay_control::{
    join::{IdentityToken, JoinAdmissionError, JoinGrant, JoinParams, JoinRequest, JoinResponse},
    member::{MemberRequest, MemberRequestError, MemberResponse},
    renew::{CertificateRenewalError, RenewRequest, RenewResponse, RenewedCertificate},
    secrets::SecretsResponseError,
};
use overlay_key_rotation::Acknowledgement;
use overlay_primitives::diagnostic::REMEDY;
use rustls::{
    AlertDescription, ClientConfig,
    pki_types::{CertificateDer, ServerName},
    time_provider::TimeProvider,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    dialer::{Dialer, SecureStream},
    frame::{self, FrameError},
    keepalive,
    limits::ClientLimits,
    socket::client_socket,
};
use crate::tls::{self, AlpnService, PeerError, Tls, join_server_name, server_name};

/// Error from a control-channel request to another node.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("cannot connect to the node at {address}: {error}")]
    Connect {
        address: SocketAddr,
        error: io::Error,
    },
    /// The TLS handshake failed, for example because this node rejected the server's certificate.
    #[error("TLS handshake with {address} failed: {error}")]
    Handshake {
        address: SocketAddr,
        error: io::Error,
    },
    /// The server rejected this node with a TLS alert, which gives the reason.
    #[error("{address} rejected this node ({alert:?}){REMEDY}{}", alert_remedy(*.alert))]
    Alert {
        address: SocketAddr,
        alert: AlertDescription,
    },
    /// The TCP connect, the TLS handshake or the request timed out. `stage` names which one.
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
    /// The server closed the connection without responding. The server is shutting down, is
    /// overloaded, or does not admit this node.
    #[error(
        "{address} closed the connection without responding{REMEDY}try again, or use another node"
    )]
    Closed { address: SocketAddr },
    /// An earlier request on this connection failed or was cancelled before its response was read.
    #[error("an earlier request on this connection did not complete{REMEDY}open a new connection")]
    Broken,
    /// The response type does not match the request.
    #[error(
        "node {node} sent an unexpected type of response{REMEDY}upgrade the node that runs the \
         older release"
    )]
    Unexpected { node: NodeId },
    /// The peer failed verification after the handshake, for example because it was evicted.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// The request requires a manager, and the peer is a worker.
    #[error(
        "node {node} is not a manager, and only managers are trusted for this \
         request{REMEDY}send the request to a manager"
    )]
    NotManager { node: NodeId },
    #[error("cannot read this host's clock")]
    NoClock,
    /// The manager rejected the join request.
    #[error("the join request was rejected: {0}")]
    JoinRejected(Box<JoinAdmissionError>),
    #[error("certificate renewal was rejected: {0}")]
    RenewRejected(CertificateRenewalError),
    #[error(transparent)]
    Rejected(Box<MemberRequestError>),
    /// This node's own certificate signing request is invalid.
    #[error(transparent)]
    Request(#[from] CsrError),
    /// The certificate that the manager issued is invalid.
    #[error("the manager issued an invalid certificate: {0}")]
    InvalidCertificate(#[from] CertificateError),
    /// The fields of a response contradict each other or the manager's certificate.
    #[error("the manager's response is inconsistent: {0}")]
    Inconsistent(&'static str),
    #[error(transparent)]
    Secrets(#[from] SecretsResponseError),
    #[error("failed to set up TLS: {0}")]
    Tls(#[from] rustls::Error),
}

impl ClientError {
    /// Whether the server closed the connection during the TLS handshake without an alert. A server
    /// does that when it has reached its limit of unauthenticated connections.
    pub fn is_overload(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        matches!(self, Self::Handshake { error, .. }
            if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof))
    }
}

/// How long to wait for a pending TLS alert after a write to the connection has failed.
const ALERT_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns advice for the operator about a TLS alert that the server sent.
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

/// Opens control-channel connections to other nodes of the cluster.
#[derive(Clone)]
pub struct ControlClient {
    tls: Tls,
    pub dialer: Arc<Dialer>,
    pub(super) member: TlsConnector,
    renew: TlsConnector,
    pub(super) raft: TlsConnector,
    pub(super) limits: ClientLimits,
    /// Redirects connections in tests. Test nodes share a process, so they cannot listen on the
    /// documentation-range addresses that they advertise.
    #[cfg(any(test, feature = "testing"))]
    pub address_overrides: AddressOverrides,
}

/// Maps a test node's advertised address to the address that it really listens on.
#[cfg(any(test, feature = "testing"))]
pub type AddressOverrides =
    Arc<parking_lot::RwLock<std::collections::BTreeMap<SocketAddr, SocketAddr>>>;

impl ControlClient {
    pub fn new(tls: Tls, limits: ClientLimits) -> Result<Self, rustls::Error> {
        let connector = |service| {
            tls.client_config(service)
                .map(|config| TlsConnector::from(Arc::new(config)))
        };
        Ok(Self {
            dialer: Arc::default(),
            member: connector(AlpnService::Member)?,
            renew: connector(AlpnService::Renew)?,
            raft: connector(AlpnService::Raft)?,
            tls,
            limits,
            #[cfg(any(test, feature = "testing"))]
            address_overrides: AddressOverrides::default(),
        })
    }

    pub const fn tls(&self) -> &Tls {
        &self.tls
    }

    #[cfg(not(any(test, feature = "testing")))]
    pub(super) const fn dial_address(&self, address: SocketAddr) -> SocketAddr {
        address
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn dial_address(&self, address: SocketAddr) -> SocketAddr {
        let overrides = self.address_overrides.read();
        overrides.get(&address).copied().unwrap_or(address)
    }

    /// Connects to `node`, whose address in the member list is `address`. Fails if the server's
    /// certificate belongs to another node.
    pub async fn connect(
        &self,
        address: SocketAddr,
        node: NodeId,
    ) -> Result<ControlConnection, ClientError> {
        let (stream, certificates) = self.dial_member(address, node).await?;
        let connection = ControlConnection {
            certificates,
            stream,
            address: self.dialer.translated_address(&node).unwrap_or(address),
            node,
            tls: self.tls.clone(),
            limits: self.limits,
            broken: false,
        };
        connection.peer_role()?;
        Ok(connection)
    }

    /// Tests whether `node` proves its identity over TCP at exactly `address`, whatever its route.
    /// Fails with [`ClientError::Alert`] if `node` rejects this node's certificate.
    pub async fn check_tcp(&self, address: SocketAddr, node: NodeId) -> Result<(), ClientError> {
        let address = self.dial_address(address);
        let connected = connect_tls(&self.member, address, server_name(node), self.limits).await;
        let mut stream = connected?;
        shutdown_tls(&mut stream).await;
        let read = timeout(self.limits.handshake_timeout, stream.read_u8()).await;
        match read.ok().and_then(|it| received_alert(&it.err()?)) {
            Some(alert) => Err(ClientError::Alert { address, alert }),
            None => Ok(()),
        }
    }

    /// Asks the manager `node` to renew this node's expired certificate. `request` is a DER-encoded
    /// certificate signing request.
    ///
    /// Use [`ControlConnection::renew`] for a certificate that is still valid.
    pub async fn renew(
        &self,
        address: SocketAddr,
        node: NodeId,
        request: Vec<u8>,
    ) -> Result<RenewedCertificate, ClientError> {
        let own = CertificateRequest::parse(&request)?.node_id();
        let mut stream = self
            .dial_tcp(&self.renew, address, node, self.limits)
            .await?;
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

/// How a host proves its name to a manager that has a join policy.
#[derive(Debug, Clone, Default)]
pub struct JoinOrigin {
    /// The local address of the connection. If it is `None`, the routing table selects one.
    pub source: Option<IpAddr>,
    pub identity: Option<IdentityToken>,
}

/// Joins a cluster through the manager at `address`. If `cluster` is given, the manager must belong
/// to that cluster.
///
/// Returns the manager's identity and its validated response. The response holds a certificate for
/// the key in the request, and a set of root CAs that includes the root pinned by the join token.
pub async fn join_from(
    JoinOrigin { source, identity }: JoinOrigin,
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
    let request = match identity {
        Some(identity) => JoinRequest::JoinWithIdentity(Box::new(join), identity),
        None => JoinRequest::Join(Box::new(join)),
    };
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

/// An authenticated connection to another node. It carries one request at a time.
pub struct ControlConnection {
    stream: Box<dyn SecureStream>,
    certificates: Vec<CertificateDer<'static>>,
    address: SocketAddr,
    node: NodeId,
    tls: Tls,
    limits: ClientLimits,
    /// Set while a request's response has not been read. A further request would receive that stale
    /// response.
    broken: bool,
}

impl ControlConnection {
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Returns `false` if an earlier request was interrupted, so that the connection cannot be
    /// reused.
    pub const fn is_usable(&self) -> bool {
        !self.broken
    }

    /// Sends a request and returns the response without checking its type. A rejection is returned
    /// as [`ClientError::Rejected`].
    pub async fn request(
        &mut self,
        request: &MemberRequest,
    ) -> Result<MemberResponse, ClientError> {
        if self.broken {
            return Err(ClientError::Broken);
        }
        self.peer_role()?;
        // Set the flag first, so that the connection stays marked broken if this future is
        // cancelled.
        self.broken = true;
        let response = exchange(&mut self.stream, request, self.address, self.limits).await?;
        self.broken = false;
        match response {
            MemberResponse::Rejected(rejection) => Err(ClientError::Rejected(rejection)),
            response => Ok(response),
        }
    }

    /// Fetches the changes to the cluster view since version `have`, or the full view.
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

    /// Long-polls for changes to the cluster view since version `have`. The update is empty if
    /// nothing changes before the server's timeout.
    pub async fn watch_view(&mut self, have: ViewVersion) -> Result<ViewUpdate, ClientError> {
        match self
            .request_from_manager(&MemberRequest::WatchView { have })
            .await?
        {
            MemberResponse::View(update) => Ok(update),
            _ => Err(self.unexpected()),
        }
    }

    /// Fetches the secrets of the requested epochs, omitting epochs that are not live. Each set of
    /// secrets is verified against the hash in its [`EpochName`].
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

    /// Fetches the epoch secrets that the peer uses. The peer may be a worker, and the response is
    /// not verified.
    pub async fn pull_shared_secrets(&mut self) -> Result<SharedSecrets, ClientError> {
        match self.request(&MemberRequest::PullSharedSecrets).await? {
            MemberResponse::SharedSecrets(shared) => Ok(*shared),
            _ => Err(self.unexpected()),
        }
    }

    /// Fetches the key of the secrets that this node has sealed for the peer. Returns `None` if the
    /// peer refuses.
    pub async fn pull_unseal_key(
        &mut self,
        request: UnsealRequest,
    ) -> Result<Option<Box<UnsealKey>>, ClientError> {
        match self.request(&MemberRequest::PullUnsealKey(request)).await? {
            MemberResponse::UnsealKey(key) => Ok(key),
            _ => Err(self.unexpected()),
        }
    }

    /// Renews this node's certificate. `request` is a certificate signing request for this node's
    /// own key.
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

    /// Sends one message of a gossip anti-entropy exchange and returns the peer's reply.
    pub async fn sync(&mut self, message: Vec<u8>) -> Result<Vec<u8>, ClientError> {
        match self.request(&MemberRequest::Sync(message)).await? {
            MemberResponse::Sync(response) => Ok(response),
            _ => Err(self.unexpected()),
        }
    }

    /// Sends an encoded overview request to the peer and returns the encoded response.
    pub async fn query_overview(&mut self, request: Vec<u8>) -> Result<Vec<u8>, ClientError> {
        match self.request(&MemberRequest::Overview(request)).await? {
            MemberResponse::Overview(response) => Ok(response),
            _ => Err(self.unexpected()),
        }
    }

    /// Asks the peer to release an IP address to the managers, so that it can be allocated again.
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

    /// Asks a manager to append `command` to the Raft log. `forwarded` is set when a follower
    /// relays the command to the leader.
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

    /// Closes the connection gracefully with a TLS `close_notify` alert.
    pub async fn close(mut self) {
        shutdown_tls(&mut self.stream).await;
    }

    /// Like [`Self::request`], but fails with [`ClientError::NotManager`] if the peer is a worker.
    pub async fn request_from_manager(
        &mut self,
        request: &MemberRequest,
    ) -> Result<MemberResponse, ClientError> {
        if self.peer_role()? != Role::Manager {
            return Err(ClientError::NotManager { node: self.node });
        }
        self.request(request).await
    }

    /// Verifies the peer's certificate again and returns its current role. The peer may have been
    /// evicted since the handshake.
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
    let socket = client_socket(address)?;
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
    // Disable Nagle's algorithm, because the peer waits for each small message. A failure only adds
    // latency.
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

/// Sends `request` and waits for the response.
pub(super) async fn exchange<Q, A>(
    stream: &mut impl SecureStream,
    request: &Q,
    address: SocketAddr,
    limits: ClientLimits,
) -> Result<A, ClientError>
where
    Q: overlay_control::message::ControlMessage,
    A: overlay_control::message::ControlMessage,
{
    let transfer = limits.transfer;
    let exchange = async {
        match frame::send(stream, request, transfer).await {
            Ok(()) => {
                let is_expected = |kind: u8| request.accepts_response(kind);
                frame::receive_expected(stream, limits.response_timeout, transfer, is_expected)
                    .await
            }
            // A server that rejects the client may close the connection before the whole request is
            // written. Its TLS alert was sent before the close and can still be read.
            Err(FrameError::Io(broken)) => {
                match frame::receive_expected::<A>(stream, ALERT_READ_TIMEOUT, transfer, |_| false)
                    .await
                {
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

/// Extracts the TLS alert that the peer sent from an I/O error, if there is one.
///
/// In TLS 1.3 the server rejects a client certificate after the client has finished its handshake,
/// so an alert can also surface on a later read.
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

/// Extracts the [`PeerError`] for which this node rejected the server, because rustls would print
/// its `Debug` form. Other errors are returned unchanged.
fn unwrap_peer_error(error: io::Error) -> io::Error {
    let inner = error.get_ref();
    let peer_error = match inner.and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other))) => {
            other.0.downcast_ref::<PeerError>().cloned()
        }
        _ => None,
    };
    peer_error.map_or(error, io::Error::other)
}

/// Sends a TLS `close_notify` alert. Errors are ignored, because the peer may have disconnected.
pub(super) async fn shutdown_tls(stream: &mut impl SecureStream) {
    let _ = timeout(Duration::from_secs(1), stream.shutdown()).await;
}
