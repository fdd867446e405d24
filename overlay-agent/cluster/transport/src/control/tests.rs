//! Tests of the control-channel client and server, run in one process over loopback sockets.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use ed25519_dalek::VerifyingKey;
use futures_util::future::BoxFuture;
use overlay_cluster::{
    id::{ClusterId, NodeId},
    identity::{
        Role,
        authority::{Authority, Validity},
        csr::CertificateRequest,
        node_key::NodeKey,
        revocation::MemberStatus,
        token::JoinToken,
        trust::TrustBundle,
    },
    key::{
        epochs::{NewEpoch, RotationPolicy},
        schedule::EpochSecrets,
    },
    log::{
        settings::ClusterSettings,
        tokens::{Token, Tokens},
    },
    member::{Contact, MemberKey},
    member_list::JoinCandidate,
    names::{NodeName, SoftwareVersion},
    replicated::{
        command::{Command, CommandOutcome, Genesis},
        state::{ClusterState, LogState},
        view::ViewUpdate,
    },
};
use overlay_control::{
    handler::Caller,
    join::{JoinAdmissionError, JoinParams},
    member::{CommandProposalError, MemberRequest, MemberRequestError, MemberResponse},
    permission::PermissionError,
};
use overlay_gossip::anti_entropy::SyncError;
use overlay_key_rotation::{Acknowledgement, RotationDigest};
use overlay_paths::traversal::{PeerRoute, RouteReason, StoredRoutes};
use overlay_primitives::time::Timestamp;
use parking_lot::{Mutex, RwLock};
use quinn::{Runtime as _, TokioRuntime};
use rand::{SeedableRng as _, rngs::StdRng};
use rustls::{AlertDescription, pki_types::UnixTime, time_provider::TimeProvider};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::{
    client::{ClientError, ControlClient, JoinOrigin, exchange, join_from},
    frame::FrameError,
    limits::{ClientLimits, ServerLimits, TransferTimeout},
    quic,
    request_handler::{ControlBackend, LONG_POLL_TIMEOUT, RequestHandler},
    server::{ControlServer, ControlService as _},
};
use crate::{
    members::LiveMembers,
    tls::{AlpnService, Tls, TlsIdentity, TrustSource, server_name},
};

const NOW: Timestamp = Timestamp::from_secs(1_800_000_000);
const SHORT_DELAY: Duration = Duration::from_millis(300);
/// Generous, so that the tests also pass on a heavily loaded machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn rng(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

#[derive(Debug)]
struct FixedClock(Timestamp);

impl TimeProvider for FixedClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(
            self.0.as_secs(),
        )))
    }
}

/// The root CAs and the member list, shared by all nodes of a test.
#[derive(Debug)]
struct TestMembers {
    trust: Arc<TrustBundle>,
    member_list: RwLock<BTreeMap<NodeId, MemberStatus>>,
}

impl TrustSource for TestMembers {
    fn trust(&self) -> Arc<TrustBundle> {
        self.trust.clone()
    }

    fn member_status(&self, node: NodeId) -> MemberStatus {
        let member_list = self.member_list.read();
        member_list
            .get(&node)
            .copied()
            .unwrap_or(MemberStatus::Unknown)
    }
}

/// Returns the status of a member that joined an hour ago.
fn member(role: Role) -> MemberStatus {
    let joined = NOW.saturating_sub(Duration::from_secs(3600));
    MemberStatus::Member { role, joined }
}

/// A backend that acts as the Raft leader and applies commands directly to an in-memory state.
struct FakeManager {
    state: RwLock<LogState>,
    changes: watch::Sender<u64>,
    senders: Mutex<Vec<NodeId>>,
}

impl ControlBackend for FakeManager {
    fn with_log(&self, read: &mut dyn FnMut(Option<&ClusterState>)) {
        read(self.state.read().cluster());
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn issue_certificate(&self, key: &VerifyingKey, role: Role) -> Result<Vec<u8>, String> {
        let state = self.state.read();
        let log = state.cluster().ok_or("no cluster")?;
        log.issue_certificate(key, role, &Validity::default(), NOW, &mut rng(3))
            .map_err(|error| error.to_string())
    }

    fn propose(
        &self,
        command: Command,
    ) -> BoxFuture<'_, Result<CommandOutcome, CommandProposalError>> {
        Box::pin(async move {
            let outcome = self.state.write().apply(NOW, command)?;
            self.changes.send_modify(|revision| *revision += 1);
            Ok(outcome)
        })
    }

    fn on_acknowledgement(&self, message: Acknowledgement) {
        self.senders.lock().push(message.from);
    }

    fn on_digest(&self, node: NodeId, _: RotationDigest) {
        self.senders.lock().push(node);
    }

    fn handle_sync(&self, _: NodeId, message: &[u8]) -> Result<Vec<u8>, SyncError> {
        if message.is_empty() {
            return Err(SyncError::Malformed);
        }
        Ok(message.iter().rev().copied().collect())
    }
}

/// A cluster with a single manager, whose control server is running.
struct ControlChannelFixture {
    id: NodeId,
    members: Arc<TestMembers>,
    manager: Arc<FakeManager>,
    token: JoinToken,
    address: SocketAddr,
    stop: watch::Sender<bool>,
    serving: JoinHandle<()>,
}

fn limits() -> ServerLimits {
    ServerLimits {
        unauthenticated_per_source: 4,
        handshake_timeout: SHORT_DELAY * 10,
        recheck_interval: SHORT_DELAY / 3,
        transfer: TransferTimeout {
            base: SHORT_DELAY * 10,
            min_rate: 1 << 20,
        },
        ..ServerLimits::default()
    }
}

fn client_limits() -> ClientLimits {
    ClientLimits {
        connect_timeout: TEST_TIMEOUT,
        handshake_timeout: TEST_TIMEOUT,
        response_timeout: TEST_TIMEOUT,
        ..ClientLimits::default()
    }
}

fn key(n: u8) -> NodeKey {
    NodeKey::generate(&mut rng(1000 + u64::from(n)))
}

fn contact(n: u8) -> Contact {
    Contact {
        vteps: [[192, 0, 2, n].into()].into_iter().collect(),
        control: ([192, 0, 2, n], 7946).into(),
        software: SoftwareVersion::new(env!("CARGO_PKG_VERSION")).expect("a version"),
    }
}

fn name(n: u8) -> NodeName {
    NodeName::new(format!("node-{n}")).expect("a name")
}

impl ControlChannelFixture {
    async fn new(cluster: u8) -> Self {
        let cluster = ClusterId::from_bytes([cluster; 16]);
        let mut seeds = rng(cluster.as_bytes()[0].into());
        let authority = Authority::generate(cluster, &Validity::default(), NOW, &mut seeds);
        let authority = authority.expect("an authority");
        let root = authority.root().digest();
        let [worker, manager] = Role::ALL.map(|role| JoinToken::generate(role, root, &mut seeds));
        let token = |token: &JoinToken| Token {
            secret: token.secret.clone(),
            expires: None,
        };
        let secrets = EpochSecrets::random(&mut seeds);
        let own = key(cluster.as_bytes()[0]);
        let genesis = Genesis {
            cluster,
            authority: authority.clone(),
            manager: JoinCandidate {
                key: MemberKey::new(own.public().to_bytes()).expect("a key"),
                name: name(1),
                contact: contact(1),
                labels: Default::default(),
            },
            tokens: Tokens {
                worker: token(&worker),
                manager: token(&manager),
            },
            epoch: NewEpoch {
                name: secrets.name(0, 1),
                secrets,
            },
            policy: RotationPolicy::default(),
            settings: ClusterSettings::default(),
        };
        let mut state = LogState::default();
        let initialised = state.apply(NOW, Command::Initialise(Box::new(genesis)));
        initialised.expect("a cluster");

        let members = Arc::new(TestMembers {
            trust: Arc::new(TrustBundle::new(authority.root().clone())),
            member_list: RwLock::new([(own.node_id(), member(Role::Manager))].into()),
        });
        let manager = Arc::new(FakeManager {
            state: RwLock::new(state),
            changes: watch::channel(0).0,
            senders: Mutex::default(),
        });
        let certificate = manager
            .issue_certificate(&own.public(), Role::Manager)
            .expect("issues");
        let tls = tls(&own, &certificate, &members, NOW);
        let client = ControlClient::new(tls.clone(), client_limits()).expect("a client");
        let handler = RequestHandler::new(own.node_id(), manager.clone(), client, None);
        let server = ControlServer::new(tls, handler, limits()).expect("a server");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (stop, stopped) = watch::channel(false);
        Self {
            id: own.node_id(),
            members,
            manager,
            token: worker,
            address,
            stop,
            serving: tokio::spawn(server.serve(listener, stopped)),
        }
    }

    /// Builds another server for the manager of cluster 1, which accepts the peers in `members`.
    fn another_server(&self, members: Arc<dyn TrustSource>) -> (Tls, Arc<ControlServer>) {
        let certificate = self
            .manager
            .issue_certificate(&key(1).public(), Role::Manager);
        let own = TlsIdentity::new(key(1), &certificate.expect("issues")).expect("an identity");
        let tls = Tls::new(Arc::new(own), members, Arc::new(FixedClock(NOW)));
        let client = ControlClient::new(tls.clone(), client_limits()).expect("a client");
        let handler = RequestHandler::new(self.id, self.manager.clone(), client, None);
        let server = ControlServer::new(tls.clone(), handler, limits()).expect("a server");
        (tls, server)
    }

    fn join_request(&self, n: u8) -> JoinParams {
        JoinParams {
            token: self.token.clone(),
            request: CertificateRequest::sign(&key(n)).expect("signs"),
            name: name(n),
            contact: contact(n),
            labels: Default::default(),
            clock: NOW,
        }
    }

    /// Joins node `n` to the cluster through the control server, and returns a client with that
    /// node's new certificate.
    async fn join(&self, n: u8) -> ControlClient {
        let clock = Arc::new(FixedClock(NOW));
        let joined = join_from(
            JoinOrigin::default(),
            self.address,
            self.join_request(n),
            None,
            clock,
            client_limits(),
        )
        .await;
        let (manager, joined) = joined.expect("joins");
        assert_eq!(manager.node, self.id);
        let key = key(n);
        self.set_member_status(key.node_id(), member(Role::Worker));
        self.client(&key, &joined.certificate, NOW)
    }

    fn client(&self, key: &NodeKey, certificate: &[u8], now: Timestamp) -> ControlClient {
        ControlClient::new(tls(key, certificate, &self.members, now), client_limits())
            .expect("a client")
    }

    fn set_member_status(&self, node: NodeId, status: MemberStatus) {
        self.members.member_list.write().insert(node, status);
    }
}

fn tls(key: &NodeKey, certificate: &[u8], members: &Arc<TestMembers>, now: Timestamp) -> Tls {
    let own = Arc::new(
        TlsIdentity::new(key.clone(), certificate).expect("the certificate matches the key"),
    );
    Tls::new(own, members.clone(), Arc::new(FixedClock(now)))
}

/// Returns whether the server closes `stream` within [`TEST_TIMEOUT`].
async fn is_closed_by_server(stream: &mut TcpStream) -> bool {
    let end = async {
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest).await;
    };
    timeout(TEST_TIMEOUT, end).await.is_ok()
}

#[tokio::test]
async fn node_joins_pulls_view_syncs_renews_certificate_and_leaves() {
    let fixture = ControlChannelFixture::new(1).await;
    let client = fixture.join(2).await;
    let mut connection = client
        .connect(fixture.address, fixture.id)
        .await
        .expect("connects");
    let Ok(ViewUpdate::Full(view)) = connection.pull_view(None).await else {
        panic!("expected a full view")
    };
    assert_eq!(view.peers.len(), 2);
    let update = connection.pull_view(Some(view.version)).await;
    assert!(matches!(update, Ok(ViewUpdate::Delta(_))));

    let epochs = vec![view.epochs.current];
    let secrets = connection.pull_secrets(epochs).await.expect("secrets");
    assert_eq!(secrets[0].1.check(view.epochs.current), Ok(()));

    assert_eq!(
        connection.sync(vec![1, 2, 3]).await.expect("syncs"),
        [3, 2, 1]
    );
    let malformed = connection.sync(Vec::new()).await;
    assert!(matches!(malformed, Err(ClientError::Rejected(_))));

    let request = CertificateRequest::sign(&key(2)).expect("signs");
    assert_eq!(
        connection.renew(request).await.expect("renews").role,
        Role::Worker
    );

    let leave = Command::Leave { node: fixture.id };
    let rejection = connection.propose(leave, false).await.expect_err("denied");
    let ClientError::Rejected(rejection) = rejection else {
        panic!("{rejection}")
    };
    assert!(matches!(
        *rejection,
        MemberRequestError::Proposal(CommandProposalError::Denied(
            PermissionError::OtherNode { .. }
        ))
    ));
    let leave = Command::Leave {
        node: key(2).node_id(),
    };
    assert_eq!(
        connection.propose(leave, false).await.expect("leaves"),
        CommandOutcome::Done
    );
    // The leave command takes effect immediately, so further requests are rejected.
    assert!(connection.pull_view(None).await.is_err());
    connection.close().await;
}

#[tokio::test]
async fn cluster_view_long_poll_returns_on_change_and_does_not_delay_shutdown() {
    let fixture = ControlChannelFixture::new(1).await;
    let client = fixture.join(2).await;
    let connect = || client.connect(fixture.address, fixture.id);
    let mut waiting = connect().await.expect("connects");
    let Ok(ViewUpdate::Full(view)) = waiting.pull_view(None).await else {
        panic!("expected a full view")
    };
    let have = view.version;
    let started = Instant::now();
    let waiter = tokio::spawn(async move { (waiting.watch_view(have).await, waiting) });
    tokio::time::sleep(SHORT_DELAY).await;
    assert!(!waiter.is_finished(), "the watch returned without a change");
    let rename = Command::Rename {
        node: key(2).node_id(),
        name: name(7),
    };
    fixture.manager.propose(rename).await.expect("renames");
    let (update, mut waiting) = waiter.await.expect("no panic");
    assert!(
        started.elapsed() < LONG_POLL_TIMEOUT,
        "{:?}",
        started.elapsed()
    );
    let version = match update.expect("a view update") {
        ViewUpdate::Full(view) => view.version,
        ViewUpdate::Delta(delta) => delta.to,
    };
    assert!(version > have);

    let waiter = tokio::spawn(async move { waiting.watch_view(version).await });
    tokio::time::sleep(SHORT_DELAY).await;
    let started = Instant::now();
    fixture.stop.send_replace(true);
    fixture.serving.await.expect("the server stops");
    assert!(
        started.elapsed() < limits().shutdown_grace,
        "{:?}",
        started.elapsed()
    );
    assert!(waiter.await.expect("no panic").is_err());
}

#[tokio::test]
async fn join_fails_on_name_conflict_and_on_foreign_manager() {
    let fixture = ControlChannelFixture::new(1).await;
    let request = JoinParams {
        name: name(1),
        ..fixture.join_request(2)
    };
    let rejection = join_from(
        JoinOrigin::default(),
        fixture.address,
        request,
        None,
        Arc::new(FixedClock(NOW)),
        client_limits(),
    )
    .await;
    let ClientError::JoinRejected(rejection) = rejection.expect_err("the name is taken") else {
        panic!("expected JoinRejected")
    };
    assert!(
        matches!(*rejection, JoinAdmissionError::Log(_)),
        "{rejection}"
    );

    let other = ControlChannelFixture::new(9).await;
    let rejection = join_from(
        JoinOrigin::default(),
        other.address,
        fixture.join_request(2),
        None,
        Arc::new(FixedClock(NOW)),
        client_limits(),
    )
    .await;
    assert!(matches!(rejection, Err(ClientError::Handshake { .. })));
}

#[tokio::test]
async fn expired_certificate_can_only_be_renewed() {
    let fixture = ControlChannelFixture::new(1).await;
    let node = key(2);
    fixture.join(2).await;
    let validity = Validity {
        node: Duration::from_secs(1),
        ..Validity::default()
    };
    let authority = {
        let state = fixture.manager.state.read();
        state.cluster().unwrap().authority().expect("issues")
    };
    let before = NOW.saturating_sub(Duration::from_secs(600));
    let expired = authority
        .issue(&node.public(), Role::Worker, &validity, before, &mut rng(6))
        .expect("issues");
    let client = fixture.client(&node, &expired, NOW);
    let request = CertificateRequest::sign(&node).expect("signs");
    let renewed = client.renew(fixture.address, fixture.id, request).await;
    assert_eq!(renewed.expect("renews").role, Role::Worker);
    let rejection = match client.connect(fixture.address, fixture.id).await {
        Ok(mut connection) => connection
            .pull_view(None)
            .await
            .expect_err("the server rejects the client"),
        Err(error) => error,
    };
    assert!(matches!(
        rejection,
        ClientError::Alert {
            alert: AlertDescription::CertificateExpired,
            ..
        }
    ));
}

#[tokio::test]
async fn wrong_node_id_and_foreign_ca_are_rejected() {
    let (fixture, other) = (
        ControlChannelFixture::new(1).await,
        ControlChannelFixture::new(9).await,
    );
    let client = fixture.join(2).await;
    fixture.set_member_status(key(7).node_id(), member(Role::Manager));
    let wrong = client.connect(fixture.address, key(7).node_id()).await;
    assert!(matches!(wrong, Err(ClientError::Handshake { .. })));
    fixture.set_member_status(other.id, member(Role::Manager));
    let foreign = client.connect(other.address, other.id).await;
    assert!(matches!(foreign, Err(ClientError::Handshake { .. })));
}

#[tokio::test]
async fn evicted_node_gets_revoked_alert_even_after_server_closes() {
    let fixture = ControlChannelFixture::new(1).await;
    let client = fixture.join(2).await;
    fixture.set_member_status(key(2).node_id(), MemberStatus::Evicted);
    for wait in [0, 500] {
        let rejection = match client.connect(fixture.address, fixture.id).await {
            Ok(mut connection) => {
                tokio::time::sleep(Duration::from_millis(wait)).await;
                connection
                    .pull_view(None)
                    .await
                    .expect_err("the server rejects the client")
            }
            Err(error) => error,
        };
        let revoked = matches!(
            rejection,
            ClientError::Alert {
                alert: AlertDescription::CertificateRevoked,
                ..
            }
        );
        assert!(revoked, "after {wait} ms: {rejection}");
    }
}

#[tokio::test]
async fn eviction_closes_open_connection() {
    let fixture = ControlChannelFixture::new(1).await;
    let client = fixture.join(2).await;
    let tls = client
        .tls()
        .client_config(AlpnService::Member)
        .expect("a config");
    let connector = tokio_rustls::TlsConnector::from(Arc::new(tls));
    let stream = TcpStream::connect(fixture.address).await.expect("connects");
    let mut stream = connector
        .connect(server_name(fixture.id), stream)
        .await
        .expect("a member");
    fixture.set_member_status(key(2).node_id(), MemberStatus::Evicted);
    let mut rest = Vec::new();
    let end = timeout(TEST_TIMEOUT, stream.read_to_end(&mut rest)).await;
    assert!(end.is_ok(), "the connection is still open");
}

#[tokio::test]
async fn garbage_closes_control_connection_before_and_after_tls_handshake() {
    let fixture = ControlChannelFixture::new(1).await;
    let mut stream = TcpStream::connect(fixture.address).await.expect("connects");
    stream
        .write_all(b"GET / HTTP/1.1\r\n\r\n")
        .await
        .expect("write succeeds");
    assert!(is_closed_by_server(&mut stream).await);

    let client = fixture.join(2).await;
    let tls = client
        .tls()
        .client_config(AlpnService::Member)
        .expect("a config");
    let connector = tokio_rustls::TlsConnector::from(Arc::new(tls));
    // Three invalid headers: an unknown message kind, an unsupported version, and a view request of
    // 64 MiB.
    for garbage in [[0, 0, 0, 9, 1, 99], [0, 0, 0, 9, 7, 0], [4, 0, 0, 0, 1, 0]] {
        let stream = TcpStream::connect(fixture.address).await.expect("connects");
        let mut stream = connector
            .connect(server_name(fixture.id), stream)
            .await
            .expect("a member");
        stream.write_all(&garbage).await.expect("write succeeds");
        let mut rest = Vec::new();
        let end = timeout(TEST_TIMEOUT, stream.read_to_end(&mut rest)).await;
        assert!(end.is_ok() && rest.is_empty(), "{garbage:?}");
    }
}

#[tokio::test]
async fn stalled_handshakes_time_out_and_do_not_block_members() {
    let fixture = ControlChannelFixture::new(1).await;
    let client = fixture.join(2).await;
    let mut member = client
        .connect(fixture.address, fixture.id)
        .await
        .expect("connects");
    let started = Instant::now();
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let mut stream = TcpStream::connect(fixture.address).await.expect("connects");
        // Send a TLS record header, but never its body.
        let _ = stream.write_all(&[22, 3, 1, 2, 0]).await;
        stalled.push(stream);
    }
    // The stalled connections do not affect a member.
    assert!(member.pull_view(None).await.is_ok());
    for stream in &mut stalled {
        assert!(is_closed_by_server(stream).await);
    }
    assert!(started.elapsed() >= limits().handshake_timeout);
    assert!(client.connect(fixture.address, fixture.id).await.is_ok());
}

#[tokio::test]
async fn shutdown_closes_idle_connections_and_stops_accepting() {
    let fixture = ControlChannelFixture::new(1).await;
    let client = fixture.join(2).await;
    let mut member = client
        .connect(fixture.address, fixture.id)
        .await
        .expect("connects");
    assert!(member.pull_view(None).await.is_ok());
    fixture.stop.send(true).expect("the server is running");
    timeout(TEST_TIMEOUT, fixture.serving)
        .await
        .expect("the server stops in time")
        .expect("the server does not panic");
    assert!(member.pull_view(None).await.is_err());
    assert!(!member.is_usable());
    assert!(TcpStream::connect(fixture.address).await.is_err());
}

#[tokio::test]
async fn member_connects_despite_the_dead_connections_of_two_earlier_addresses() {
    let cluster = ControlChannelFixture::new(1).await;
    let client = cluster.join(2).await;
    let mut open = Vec::new();
    for _ in 0..=16 {
        let connected = client.connect(cluster.address, cluster.id).await;
        let mut connection = connected.expect("connects");
        assert_eq!(connection.sync(vec![1, 2]).await.expect("served"), [2, 1]);
        open.push(connection);
    }
    assert!(open.iter().all(|it| it.is_usable()));
}

#[tokio::test]
async fn view_is_rejected_before_its_body_unless_it_was_requested() {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    for (request, expected) in [
        (MemberRequest::Overview(Vec::new()), true),
        (MemberRequest::Sync(Vec::new()), true),
        (MemberRequest::PullSharedSecrets, true),
        (MemberRequest::PullView { have: None }, false),
    ] {
        let (mut near, mut far) = tokio::io::duplex(64);
        // The header announces a view of 64 MiB, and the stream then ends.
        far.write_all(&[4, 0, 0, 0, 1, 0]).await.expect("writes");
        far.shutdown().await.expect("shuts down");
        let response: Result<MemberResponse, _> =
            exchange(&mut near, &request, address, client_limits()).await;
        let Err(ClientError::Frame { error, .. }) = response else {
            panic!("{response:?}")
        };
        let is_rejected = matches!(error, FrameError::UnexpectedKind { kind: 0 });
        assert_eq!(is_rejected, expected, "{request:?}: {error}");
    }
}

#[tokio::test]
async fn waiting_long_poll_holds_little_memory() {
    let fixture = ControlChannelFixture::new(1).await;
    let client = fixture.join(2).await;
    let handler = RequestHandler::new(fixture.id, fixture.manager.clone(), client, None);
    let caller = Caller {
        node: key(2).node_id(),
        role: Role::Worker,
    };
    let have = fixture.manager.state.read().cluster().unwrap().version();
    let poll = handler.member(caller, MemberRequest::WatchView { have });
    let bytes = size_of_val(&*poll);
    assert!(bytes <= 2048, "the future has {bytes} bytes");
}

#[tokio::test]
async fn listener_accepts_a_node_as_soon_as_the_cluster_state_has_its_join() {
    let fixture = ControlChannelFixture::new(1).await;
    let first = fixture
        .manager
        .state
        .read()
        .cluster()
        .unwrap()
        .view_update(&fixture.id, None);
    let Ok(ViewUpdate::Full(first)) = first else {
        panic!("expected a full view")
    };
    // No task updates these members, as on a manager that is too busy to run it.
    let (_, server) = fixture.another_server(Arc::new(LiveMembers::new(&first)));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(server.serve(listener, fixture.stop.subscribe()));

    let client = fixture.join(2).await;
    let mut connection = client.connect(address, fixture.id).await.expect("connects");
    connection
        .pull_view(None)
        .await
        .expect("the listener accepts the new node");
}

fn quic_endpoint(tls: &Tls) -> quinn::Endpoint {
    let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    socket.set_nonblocking(true).expect("a non-blocking socket");
    let socket = TokioRuntime.wrap_udp_socket(socket).expect("a socket");
    quic::endpoint(tls, socket).expect("an endpoint")
}

#[tokio::test]
async fn hidden_worker_is_reached_if_its_route_appears_during_the_connection_attempt() {
    let fixture = ControlChannelFixture::new(1).await;
    let client = fixture.join(2).await;
    client.dialer.set_quic_endpoint(quic_endpoint(client.tls()));
    // The client uses QUIC only for workers.
    fixture.set_member_status(fixture.id, member(Role::Worker));
    let (tls, server) = fixture.another_server(fixture.members.clone());
    let endpoint = quic_endpoint(&tls);
    let route = PeerRoute {
        reason: RouteReason::Nat,
        ..PeerRoute::direct(endpoint.local_addr().expect("an address"))
    };
    tokio::spawn(server.serve_quic(endpoint, fixture.stop.subscribe()));

    // The worker's listed address never responds.
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .expect("a port");
    let listed = silent.local_addr().expect("an address");
    let add_route = async {
        let attempt = silent.accept().await.expect("a TCP connection");
        let mut routes = StoredRoutes::default();
        routes.routes.insert(fixture.id, route);
        client.dialer.set_routes(routes);
        attempt
    };
    let (connected, _attempt) = tokio::join!(client.connect(listed, fixture.id), add_route);
    let mut connection = connected.expect("connects over QUIC");
    assert_eq!(connection.sync(vec![1, 2]).await.expect("syncs"), [2, 1]);
}
