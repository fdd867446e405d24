//! Tests that run several nodes in one process over loopback sockets.
//!
//! TLS, gossip, key rotation and the cluster state machine are real. Raft and the kernel are
//! simulated.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, Permissions},
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    sync::{OnceLock, Weak},
    time::Instant,
};

use ed25519_dalek::VerifyingKey;
use futures_util::future::BoxFuture;
use overlay_cluster::{
    id::{ClusterId, NodeId},
    identity::{
        Role,
        authority::{Authority, Validity},
        node_key::NodeKey,
        trust::TrustBundle,
        unlock::DataKey,
    },
    key::{
        epochs::{NewEpoch, Readiness, RotationPolicy, RotationReason},
        schedule::EpochSecrets,
    },
    log::{
        settings::ClusterSettings,
        tokens::{Token, TokenSecret, Tokens},
    },
    member::{Contact, MemberKey},
    member_list::JoinCandidate,
    names::{Labels, NetworkName, NodeName, SoftwareVersion},
    network::networks::NetworkRequest,
    replicated::{
        command::{CommandOutcome, Genesis},
        state::{ClusterState, LogState},
        view::{ClusterView, ViewUpdate},
    },
};
use overlay_control::member::CommandProposalError;
use overlay_dataplane::desired::{DataPlane, LocalEndpoint, NetnsRef};
use overlay_ebpf::abi::PeerIndex;
use overlay_endpoint::attach;
use overlay_gossip::anti_entropy::SyncError;
use overlay_kernel::testing::in_namespace;
use overlay_key_rotation::{Acknowledgement, Direction, RotationDigest, RotationSettings, SlotKey};
use overlay_node::{
    NodeAction, NodeMachine,
    dns_names::{DnsNames, NameLookup},
    plan::HostSettings,
};
use overlay_primitives::{
    address::subnet::SubnetRequest, diagnostic::ProblemCode, secret::KeyMaterial, time::Timestamp,
};
use overlay_reconciler::{
    ReconcilerThread,
    probe_netns::ProbeNetns,
    testing::{FakeDataPath, FakeKernel},
};
use overlay_storage::{Directories, manager::ManagerFiles, membership::MembershipFiles};
use overlay_transport::{
    control::{
        client::ControlClient,
        limits::{ClientLimits, ServerLimits},
        request_handler::{ControlBackend, RequestHandler},
        server::ControlServer,
    },
    members::LiveMembers,
    tls::{Tls, TlsIdentity},
};
use parking_lot::RwLock;
use rand::{SeedableRng as _, rngs::StdRng};
use rustls::{pki_types::UnixTime, time_provider::TimeProvider};
use tempfile::TempDir;
use tokio::{sync::watch, task::JoinHandle, time::sleep};

use super::*;
use crate::gossip::listeners::NodeSockets;

const NOW: Timestamp = Timestamp::from_secs(1_800_000_000);
/// Timeout for each awaited condition. It is generous so that the tests pass on a loaded machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct FixedClock(Timestamp);

impl TimeProvider for FixedClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(
            self.0.as_secs(),
        )))
    }
}

/// An in-memory cluster state that replaces Raft, together with the cluster's CA.
struct FakeLog {
    authority: Authority,
    state: RwLock<LogState>,
    changes: watch::Sender<u64>,
    reports: Mutex<BTreeMap<NodeId, RotationDigest>>,
}

impl FakeLog {
    fn apply(&self, command: Command) -> Result<CommandOutcome, CommandProposalError> {
        self.apply_at(NOW, command)
    }

    fn apply_at(
        &self,
        time: Timestamp,
        command: Command,
    ) -> Result<CommandOutcome, CommandProposalError> {
        let outcome = self.state.write().apply(time, command)?;
        self.changes.send_modify(|revision| *revision += 1);
        Ok(outcome)
    }

    fn view(&self, node: NodeId) -> ClusterView {
        let state = self.state.read();
        match state.cluster().unwrap().view_update(&node, None).unwrap() {
            ViewUpdate::Full(view) => *view,
            ViewUpdate::Delta(_) => panic!("expected a full view, got a delta"),
        }
    }
}

/// Serves a test node's control requests. `log` is set only on the manager.
struct TestBackend {
    log: Option<Arc<FakeLog>>,
    changes: watch::Sender<u64>,
    node: OnceLock<Weak<NodeRuntime>>,
}

impl TestBackend {
    fn new(log: Option<Arc<FakeLog>>) -> Arc<Self> {
        Arc::new(Self {
            log,
            changes: watch::Sender::new(0),
            node: OnceLock::new(),
        })
    }
}

impl ControlBackend for TestBackend {
    fn with_log(&self, read: &mut dyn FnMut(Option<&ClusterState>)) {
        match &self.log {
            Some(log) => read(log.state.read().cluster()),
            None => read(None),
        }
    }

    fn is_current(&self) -> Option<bool> {
        self.log.as_ref().map(|_| true)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        match &self.log {
            Some(log) => log.changes.subscribe(),
            None => self.changes.subscribe(),
        }
    }

    fn issue_certificate(&self, _: &VerifyingKey, _: Role) -> Result<Vec<u8>, String> {
        Err("not here".to_owned())
    }

    fn propose(
        &self,
        command: Command,
    ) -> BoxFuture<'_, Result<CommandOutcome, CommandProposalError>> {
        Box::pin(async move {
            match &self.log {
                Some(log) => log.apply(command),
                None => Err(CommandProposalError::NoLeader("no manager".to_owned())),
            }
        })
    }

    fn on_acknowledgement(&self, message: Acknowledgement) {
        if let Some(node) = self.node.get().and_then(Weak::upgrade) {
            // A node rejects a key rotation acknowledgement for IPsec SAs that it does not know
            // yet. The sender retransmits the acknowledgement.
            let _ignored = node.update(|machine, now, rng| {
                machine.handle_acknowledgement(message.from, &message, now, rng)
            });
        }
    }

    fn on_digest(&self, node: NodeId, digest: RotationDigest) {
        if let Some(log) = &self.log {
            log.reports.lock().insert(node, digest);
        }
    }

    fn handle_sync(&self, peer: NodeId, message: &[u8]) -> Result<Vec<u8>, SyncError> {
        let node = self.node.get().and_then(Weak::upgrade);
        let node = node.ok_or(SyncError::Malformed)?;
        node.update(|machine, now, rng| machine.respond_to_sync(peer, message, now, rng))
    }
}

/// A simulated host, whose files and kernel state survive restarts of its agent.
struct NodeTestHost {
    key: NodeKey,
    number: u8,
    directory: TempDir,
    kernel: Arc<Mutex<FakeKernel>>,
    agent: Option<RunningTestAgent>,
}

struct RunningTestAgent {
    node: Arc<NodeRuntime>,
    stop: watch::Sender<bool>,
    serving: JoinHandle<()>,
}

struct NodeTestCluster {
    log: Arc<FakeLog>,
    hosts: Vec<NodeTestHost>,
}

fn rng(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

fn address(number: u8) -> SocketAddr {
    ([192, 0, 2, number], 7946).into()
}

fn join_candidate(key: &NodeKey, number: u8) -> JoinCandidate {
    JoinCandidate {
        key: MemberKey::new(key.public().to_bytes()).unwrap(),
        name: NodeName::new(format!("node-{number}")).unwrap(),
        contact: Contact {
            vteps: [[192, 0, 2, number].into()].into_iter().collect(),
            control: address(number),
            software: SoftwareVersion::new(env!("CARGO_PKG_VERSION")).unwrap(),
        },
        labels: Labels::default(),
    }
}

fn create_network(name: &str, subnet: &str) -> Command {
    Command::CreateNetwork(NetworkRequest {
        name: NetworkName::new(name).unwrap(),
        vni: None,
        encrypted: true,
        attachable: true,
        replicate: false,
        mtu: None,
        subnets: vec![SubnetRequest {
            net: subnet.parse().unwrap(),
            gateway: None,
            range: None,
            block_prefix: None,
        }],
        rules: Vec::new(),
        labels: Labels::default(),
    })
}

impl NodeTestCluster {
    /// Starts a cluster of `size` nodes, with node 1 as the manager and an encrypted network
    /// `blue`.
    async fn new(size: u8) -> Self {
        let cluster = ClusterId::from_bytes([7; 16]);
        let mut seeds = rng(size.into());
        let authority =
            Authority::generate(cluster, &Validity::default(), NOW, &mut seeds).unwrap();
        let secrets = EpochSecrets::random(&mut seeds);
        let token = |n| Token {
            secret: TokenSecret::new([n; TokenSecret::LEN]),
            expires: None,
        };
        let keys: Vec<_> = (0..size).map(|_| NodeKey::generate(&mut seeds)).collect();
        let genesis = Genesis {
            cluster,
            authority: authority.clone(),
            manager: join_candidate(&keys[0], 1),
            tokens: Tokens {
                worker: token(1),
                manager: token(2),
            },
            epoch: NewEpoch {
                name: secrets.name(0, 1),
                secrets,
            },
            policy: RotationPolicy::default(),
            settings: ClusterSettings::default(),
        };
        let log = Arc::new(FakeLog {
            authority,
            state: RwLock::new(LogState::default()),
            changes: watch::Sender::new(0),
            reports: Mutex::default(),
        });
        log.apply(Command::Initialise(Box::new(genesis))).unwrap();
        let worker = token(1).hash(cluster);
        for (key, number) in keys.iter().zip(1..).skip(1) {
            log.apply(Command::Join {
                token: worker,
                applicant: join_candidate(key, number),
            })
            .unwrap();
        }
        log.apply(create_network("blue", "10.9.0.0/16")).unwrap();
        let hosts = keys.into_iter().zip(1..).map(|(key, number)| {
            let directory = TempDir::new().unwrap();
            let files = MembershipFiles::new(&directory.path().join("state"));
            let role = if number == 1 {
                Role::Manager
            } else {
                Role::Worker
            };
            let certificate = log
                .authority
                .issue_for_member(
                    NOW,
                    &key.public(),
                    role,
                    &Validity::default(),
                    NOW,
                    &mut seeds,
                )
                .unwrap();
            files.save_key(&key).unwrap();
            files.save_certificate(&certificate).unwrap();
            let trust = TrustBundle::new(log.authority.root().clone());
            files.save_trust(&trust).unwrap();
            files.save_view(&log.view(key.node_id())).unwrap();
            NodeTestHost {
                key,
                number,
                directory,
                kernel: Arc::default(),
                agent: None,
            }
        });
        let hosts = hosts.collect();
        let mut test_cluster = Self { log, hosts };
        for number in 1..=size {
            test_cluster.start(number).await;
        }
        test_cluster
    }

    fn host(&self, number: u8) -> &NodeTestHost {
        &self.hosts[usize::from(number) - 1]
    }

    fn node(&self, number: u8) -> &Arc<NodeRuntime> {
        &self.host(number).agent.as_ref().unwrap().node
    }

    fn plan<T>(&self, number: u8, read: impl FnOnce(&DataPlane) -> T) -> Option<T> {
        self.host(number).kernel.lock().plan.as_ref().map(read)
    }

    /// Starts the node on host `number` from that host's stored files.
    async fn start(&mut self, number: u8) {
        let log = (number == 1).then(|| self.log.clone());
        let at = address(number);
        let host = &mut self.hosts[usize::from(number) - 1];
        let path = |name| host.directory.path().join(name);
        let files = MembershipFiles::new(&path("state"));
        let stored = files.load().unwrap().unwrap();
        let known = Arc::new(LiveMembers::new(&stored.view));
        let own = Arc::new(TlsIdentity::new(stored.key.clone(), &stored.certificate).unwrap());
        let tls = Tls::new(own, known.clone(), Arc::new(FixedClock(NOW)));
        let client = ControlClient::new(tls.clone(), ClientLimits::default()).unwrap();
        let backend = TestBackend::new(log);
        let own = host.key.node_id();
        let handler = RequestHandler::new(own, backend.clone(), client.clone(), None);
        let upstream = Upstream::new(own, client.clone(), handler.clone());
        let manager = ManagerFiles::new(&path("state"), stored.view.cluster);
        let manager = ManagerRole::new(manager, client, stored.key.signing_key().clone(), None);
        let server = ControlServer::new(tls, handler, ServerLimits::default()).unwrap();
        let NodeSockets {
            control: listener,
            gossip: socket,
        } = NodeSockets::bind(at).await.unwrap();
        let (stop, stopped) = watch::channel(false);
        let serving = tokio::spawn(server.serve(listener, stopped));
        let setup = NodeSetup {
            upgrade_endpoints: Box::new(|_, _| ()),
            stored,
            directories: Directories {
                pins: path("pins"),
                state: path("state"),
                run: path("run"),
            },
            host: HostSettings::default(),
            rotation: RotationSettings {
                lanes: 2,
                ..RotationSettings::default()
            },
            socket,
            additional_sockets: Vec::new(),
            uplink: None,
            listen_addresses: (None, None),
            kernel: None,
        };
        let kernel = host.kernel.clone();
        let run = path("run");
        let path = ReconcilerThread::start(move || FakeDataPath { kernel, run });
        let probes = ProbeNetns::default();
        let node =
            NodeRuntime::start_with_reconciler(setup, known, upstream, manager, probes, path)
                .await
                .unwrap();
        assert!(backend.node.set(Arc::downgrade(&node)).is_ok());
        host.agent = Some(RunningTestAgent {
            node,
            stop,
            serving,
        });
    }

    async fn stop(&mut self, number: u8) {
        let agent = self.hosts[usize::from(number) - 1].agent.take().unwrap();
        let started = Instant::now();
        agent.node.stop().await;
        agent.stop.send_replace(true);
        agent.serving.await.unwrap();
        assert!(
            started.elapsed() < SHUTDOWN_TIMEOUT,
            "{:?}",
            started.elapsed()
        );
    }

    async fn attach(&self, number: u8, name: &str) -> Result<LocalEndpoint, AttachError> {
        self.attach_to("blue", number, name).await
    }

    async fn attach_to(
        &self,
        network: &str,
        number: u8,
        name: &str,
    ) -> Result<LocalEndpoint, AttachError> {
        let request = attach::EndpointRequest {
            network: network.into(),
            name: name.into(),
            netns: NetnsRef::Name(name.into()),
            interface: "eth0".into(),
            mac: None,
            addresses: Vec::new(),
            all_addresses: false,
            routes: Vec::new(),
            labels: Labels::default(),
            managed: false,
            exposed: Default::default(),
        };
        self.node(number).attach(request).await
    }

    /// Counts the ordered pairs of nodes in which the sender has an active outbound SA. Panics if
    /// the receiver lacks the matching inbound SA.
    fn open_pairs(&self) -> usize {
        let index = |host: &NodeTestHost| PeerIndex::new(host.number.into()).unwrap();
        let mut open = 0;
        for sender in &self.hosts {
            for receiver in self.hosts.iter().filter(|to| to.number != sender.number) {
                let out = sender.kernel.lock();
                let Some(transmit) = out.transmit.get(&index(receiver)).copied() else {
                    continue;
                };
                let slot = |direction| SlotKey {
                    direction,
                    slot: transmit.slot,
                };
                let sent: Vec<_> = out
                    .sas
                    .range((index(receiver), slot(Direction::Out), lane(0))..)
                    .take(2)
                    .map(|(name, (key, _))| (name.2, key.clone()))
                    .collect();
                drop(out);
                let into = receiver.kernel.lock();
                let has = |(lane, key): &(_, KeyMaterial)| {
                    let name = (index(sender), slot(Direction::In), *lane);
                    into.sas.get(&name).is_some_and(|(held, _)| held == key)
                };
                assert!(
                    sent.iter().all(has),
                    "the receiver lacks the sender's active SA"
                );
                open += usize::from(!sent.is_empty());
            }
        }
        open
    }
}

fn lane(lane: u8) -> overlay_ebpf::abi::Lane {
    overlay_ebpf::abi::Lane::new(lane).unwrap()
}

/// Polls `condition` until it holds. Panics with `description` after [`TEST_TIMEOUT`].
async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < TEST_TIMEOUT,
            "timed out after {TEST_TIMEOUT:?} waiting for: {description}"
        );
        sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn encrypted_endpoints_propagate_and_survive_agent_restart() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(3).await;
        for (number, name) in [(1, "a"), (2, "b"), (3, "c")] {
            let endpoint = cluster.attach(number, name).await.unwrap();
            assert_eq!(endpoint.addresses.len(), 1);
            assert_eq!(
                cluster.plan(number, |plan| plan.local_endpoints.len()),
                Some(1)
            );
        }
        for number in 1..=3 {
            eventually("two remote endpoints", || {
                cluster.plan(number, |plan| plan.remote_endpoints.len()) == Some(2)
            })
            .await;
        }
        eventually("every pair is open", || cluster.open_pairs() == 6).await;
        let status = cluster.node(2).status();
        assert_eq!(status.peers.len(), 2, "{status:?}");
        assert!(!status.peers.is_empty());
        assert!(status.peers.iter().all(|peer| peer.transmit.is_some()));
        assert_eq!(status.kernel.local_endpoints, 1);
        assert!(
            status.alarms.is_empty() && status.problems.is_empty(),
            "{status:?}"
        );
        eventually("all nodes are up", || {
            cluster.node(2).live_nodes().len() == 3
        })
        .await;
        let (events, _) = cluster.node(2).events.subscribe();
        let attached = |event: &NodeEvent| matches!(&event.kind, NodeEventKind::EndpointAttached { name, .. } if name == "b");
        assert!(events.iter().any(attached), "{events:?}");
        let me = cluster.host(2).key.node_id();
        eventually("node 2 reports its key digest", || {
            cluster.log.reports.lock().contains_key(&me)
        })
        .await;

        // A restarted agent takes over the endpoints and IPsec SAs that are in the kernel, and its
        // peers keep their SAs.
        let before = cluster
            .plan(2, |plan| plan.local_endpoints.clone())
            .unwrap();
        cluster.stop(2).await;
        assert_eq!(cluster.open_pairs(), 6, "SAs survive an agent stop");
        cluster.start(2).await;
        assert_eq!(cluster.node(2).endpoints(), before);
        eventually("the remote endpoints are restored", || {
            cluster.plan(2, |plan| plan.remote_endpoints.len()) == Some(2)
        })
        .await;
        assert_eq!(cluster.open_pairs(), 6);
        let generations = || {
            let kernel = cluster.host(2).kernel.lock();
            let sas = kernel.sas.iter();
            sas.map(|((_, slot, _), (_, sa))| match slot.direction {
                Direction::In => sa.receiver_generation,
                Direction::Out => sa.sender_generation,
            })
            .collect::<BTreeSet<_>>()
        };
        eventually("SAs of the new generation", || {
            generations() == BTreeSet::from([2])
        })
        .await;
        assert_eq!(cluster.open_pairs(), 6);

        cluster.node(3).detach("blue", "c").await.unwrap();
        assert_eq!(cluster.plan(3, |plan| plan.local_endpoints.len()), Some(0));
        eventually("node 1 removes the detached endpoint", || {
            cluster.plan(1, |plan| plan.remote_endpoints.len()) == Some(1)
        })
        .await;
        for number in 1..=3 {
            cluster.stop(number).await;
        }
    });
}

#[test]
fn restarted_node_inherits_secrets_unless_its_view_is_older() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(2).await;
        let has_secrets =
            |node: &NodeRuntime| node.read(|it| it.keys().missing_secrets()).is_empty();
        eventually("node 2 has the secrets", || has_secrets(cluster.node(2))).await;
        let older = cluster.node(2).view();
        let command = create_network("red", "10.8.0.0/16");
        cluster.log.apply(command).unwrap();
        eventually("node 2 has the new view", || {
            cluster.node(2).view().networks.len() > older.networks.len()
        })
        .await;
        cluster.stop(1).await;
        let handover = cluster.node(2).stop_for_restart().await;
        cluster.stop(2).await;

        cluster.start(2).await;
        handover.restore_secrets(cluster.node(2));
        assert!(has_secrets(cluster.node(2)));
        cluster.stop(2).await;

        let files = MembershipFiles::new(&cluster.host(2).directory.path().join("state"));
        files.save_view(&older).unwrap();
        cluster.start(2).await;
        handover.restore_secrets(cluster.node(2));
        assert!(!has_secrets(cluster.node(2)));
        cluster.stop(2).await;
    });
}

#[test]
fn worker_drops_the_data_key_of_its_earlier_manager_role() {
    in_namespace(async {
        let cluster = NodeTestCluster::new(2).await;
        let node = cluster.node(2);
        *node.manager.inherited_key.lock() = Some(DataKey::generate(&mut rng(1)));
        node.role.reconcile_role().await;
        assert_eq!(node.manager.stop_and_take_key().await, None);
    });
}

/// If the agent is killed right after an attach, the stored view must already contain the
/// endpoint's network.
#[test]
fn attach_persists_the_network_of_the_endpoint() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(2).await;
        cluster
            .log
            .apply(create_network("red", "10.8.0.0/16"))
            .unwrap();
        cluster.node(2).pull_view().await.unwrap();
        let endpoint = cluster.attach_to("red", 2, "b").await.unwrap();
        let files = MembershipFiles::new(&cluster.host(2).directory.path().join("state"));
        let stored = files.load().unwrap().unwrap().view;
        assert!(stored.networks.contains_key(&endpoint.vni), "{stored:?}");
        for number in 1..=2 {
            cluster.stop(number).await;
        }
    });
}

#[test]
fn raised_generation_is_written_again_after_a_failed_write() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(1).await;
        let node = cluster.node(1);
        let file = (cluster.host(1).directory.path()).join("state/cluster/generation");
        let set_mode = |mode| fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
        let has_failed = || {
            let code = ProblemCode::STATE_WRITE_FAILED;
            node.reporter.problem_message(&code).is_some()
        };

        // The agent refuses a state file that other users can read.
        set_mode(0o644);
        let generation = overlay_cluster::id::Generation(41);
        node.machine.execute(NodeAction::SaveGeneration(generation));
        eventually("the write fails", has_failed).await;
        set_mode(0o600);
        eventually("the write is repeated", || !has_failed()).await;
        assert_eq!(fs::read_to_string(&file).unwrap(), "41\n");
        cluster.stop(1).await;
    });
}

/// Returns a separate [`Upstream`] with the identity of a worker. It knows no manager yet.
fn worker_upstream(host: &NodeTestHost, limits: ClientLimits) -> Upstream {
    let files = MembershipFiles::new(&host.directory.path().join("state"));
    let stored = files.load().unwrap().unwrap();
    let own = TlsIdentity::new(stored.key, &stored.certificate).unwrap();
    let known = Arc::new(LiveMembers::new(&stored.view));
    let tls = Tls::new(Arc::new(own), known, Arc::new(FixedClock(NOW)));
    let client = ControlClient::new(tls, limits).unwrap();
    let node = host.key.node_id();
    let handler = RequestHandler::new(node, TestBackend::new(None), client.clone(), None);
    Upstream::new(node, client, handler)
}

#[test]
fn unresponsive_manager_does_not_block_the_view_of_a_starting_node() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(2).await;
        let limits = ClientLimits {
            handshake_timeout: 2 * TEST_TIMEOUT,
            ..ClientLimits::default()
        };
        let upstream = worker_upstream(cluster.host(2), limits);
        let mut view = cluster.log.view(cluster.host(2).key.node_id());
        let working = cluster.host(1).key.node_id();
        let manager = view.peers.remove(&working).unwrap();

        // The kernel accepts connections for this listener, but no TLS handshake follows.
        let listener = std::net::TcpListener::bind(address(200)).unwrap();
        let mut unresponsive = manager.clone();
        unresponsive.contact.control = listener.local_addr().unwrap();
        view.peers.insert(NodeId::from_bytes([9; 16]), unresponsive);
        // A manager that is known earlier is tried first.
        upstream.update_managers(&view);
        view.peers.insert(working, manager);
        upstream.update_managers(&view);

        let pulled = tokio::time::timeout(TEST_TIMEOUT, upstream.pull_view_from_remote(None));
        pulled.await.expect("the second manager is tried").unwrap();
        for number in 1..=2 {
            cluster.stop(number).await;
        }
    });
}

#[test]
fn command_proposal_never_reuses_an_idle_manager_connection() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(2).await;
        let node = cluster.host(2).key.node_id();
        let upstream = worker_upstream(cluster.host(2), ClientLimits::default());
        upstream.update_managers(&cluster.log.view(node));
        upstream.pull_view(None).await.unwrap();
        cluster.stop(1).await;
        let left = upstream.propose(Command::Leave { node }).await;
        // The error is `Unreachable` and not `Undecided`, because the proposal was never sent.
        assert!(
            matches!(left, Err(UpstreamError::Unreachable(_))),
            "{left:?}"
        );
        cluster.stop(2).await;
    });
}

#[test]
fn datagram_backlog_is_fully_counted_and_does_not_starve_timers() {
    const BACKLOG: u64 = 2000;
    let rejected = |machine: &NodeMachine| {
        let counters = machine.gossip().counters();
        counters.rate_limited + counters.unopened
    };
    in_namespace(async move {
        let cluster = NodeTestCluster::new(2).await;
        let node = cluster.node(1);
        eventually("the peer is up", || !node.status().gossip.up.is_empty()).await;
        let sender = std::net::UdpSocket::bind(address(200)).unwrap();
        // Holding the state machine's lock blocks the node, so datagrams accumulate and a timer
        // becomes due.
        let (before, due) = node.read(|machine| {
            for _ in 0..BACKLOG {
                sender.send_to(b"invalid", address(1)).unwrap();
            }
            let due = machine.deadline();
            std::thread::sleep(due.since(node.machine.clock.now()) + Duration::from_millis(10));
            (rejected(machine), due)
        });
        let started = Instant::now();
        let mut counted = 0;
        while counted < BACKLOG {
            assert!(
                started.elapsed() < TEST_TIMEOUT,
                "only {counted} are counted"
            );
            let deadline;
            (counted, deadline) =
                node.read(|machine| (rejected(machine) - before, machine.deadline()));
            assert!(
                counted < BACKLOG / 2 || deadline != due,
                "a timer is still due after {counted} datagrams"
            );
            std::thread::sleep(Duration::from_micros(100));
        }
    });
}

#[test]
fn node_reports_its_release_to_the_managers() {
    in_namespace(async {
        let cluster = NodeTestCluster::new(2).await;
        let node = cluster.host(2).key.node_id();
        let known = || {
            let view = cluster.log.view(node);
            view.peers[&node].contact.clone()
        };
        let current = known();
        let old = Contact {
            software: SoftwareVersion::new("0.5.0").unwrap(),
            ..current.clone()
        };
        cluster
            .log
            .apply(Command::SetContact { node, contact: old })
            .unwrap();
        assert_ne!(known(), current);
        eventually("the member list has the current release", || {
            known() == current
        })
        .await;
    });
}

#[test]
fn key_rotation_propagates_promptly_and_node_catches_up_after_manager_outage() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(2).await;
        cluster.attach(1, "a").await.unwrap();
        cluster.attach(2, "b").await.unwrap();
        eventually("the pair is open", || cluster.open_pairs() == 2).await;

        let before = cluster.node(2).view().epochs.current;
        let secrets = EpochSecrets::random(&mut rng(99));
        let next = secrets.name(0, 2);
        let started = Instant::now();
        cluster
            .log
            .apply(Command::StageEpoch {
                expected: before,
                next: NewEpoch {
                    name: next,
                    secrets,
                },
                reason: RotationReason::Operator,
            })
            .unwrap();
        eventually("node 2 learns of the new epoch", || {
            cluster.node(2).view().epochs.live.contains(&next)
        })
        .await;
        assert!(
            started.elapsed() < Duration::from_secs(5),
            "{:?}",
            started.elapsed()
        );
        let staged = |number: u8| {
            let kernel = cluster.host(number).kernel.lock();
            kernel
                .sas
                .iter()
                .filter(|((_, slot, _), (_, sa))| {
                    slot.direction == Direction::In && sa.epoch.get() == 2
                })
                .count()
        };
        eventually("both nodes have the new inbound SAs", || {
            staged(1) == 4 && staged(2) == 4
        })
        .await;
        cluster
            .log
            .apply(Command::ActivateEpoch {
                expected: next,
                readiness: Readiness::All,
            })
            .unwrap();
        let sends = |number: u8| {
            let kernel = cluster.host(number).kernel.lock();
            kernel
                .transmit
                .values()
                .map(|of| of.epoch.get())
                .collect::<Vec<_>>()
        };
        eventually("both nodes send with the new epoch", || {
            sends(1) == [2] && sends(2) == [2]
        })
        .await;
        assert_eq!(cluster.open_pairs(), 2);

        // While its manager is down, a node keeps working with its current view and reports the
        // problem.
        cluster.stop(1).await;
        cluster.attach(2, "c").await.unwrap();
        eventually("node 2 reports unreachable managers", || {
            cluster.node(2).status().managers.error.is_some()
        })
        .await;
        cluster
            .log
            .apply_at(
                NOW.saturating_add(TEST_TIMEOUT),
                Command::RetireEpoch { expected: before },
            )
            .unwrap();
        cluster.start(1).await;
        eventually("node 2 retires the old epoch", || {
            cluster.node(2).view().epochs.live == [next]
        })
        .await;
        eventually("the manager is reachable again", || {
            cluster.node(2).status().managers.error.is_none()
        })
        .await;
        cluster.stop(2).await;
        let files = MembershipFiles::new(&cluster.host(2).directory.path().join("state"));
        assert_eq!(files.newest_epoch().unwrap(), Some(next));
        let stored = files.load().unwrap().unwrap().view;
        assert_eq!(stored.epochs.live, [next]);
        cluster.stop(1).await;
    });
}

#[test]
fn endpoint_rejected_by_kernel_is_rolled_back_with_reason() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(1).await;
        cluster.host(1).kernel.lock().rejected.insert("bad".into());
        let error = cluster.attach(1, "bad").await.unwrap_err().to_string();
        assert!(
            error.contains("bad") && error.contains("rejected by the test"),
            "{error}"
        );
        assert_eq!(cluster.node(1).endpoints(), []);
        eventually("the rejected endpoint is rolled back", || {
            cluster.plan(1, |plan| plan.local_endpoints.len()) == Some(0)
        })
        .await;
        cluster.attach(1, "good").await.unwrap();
        let error = cluster.node(1).detach("blue", "bad").await.unwrap_err();
        assert!(error.to_string().contains("bad"), "{error}");
        cluster.stop(1).await;
    });
}

#[test]
fn new_endpoint_has_a_return_path_early_and_a_name_once_the_kernel_has_it() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(2).await;
        let vni = cluster.attach(1, "a").await.unwrap().vni;
        cluster.attach(2, "b").await.unwrap();
        let resolves = |number: u8| {
            let node = cluster.node(number);
            let names = node.read(|machine| DnsNames::new(machine, Arc::default()));
            matches!(
                names.lookup(&[vni], [b"c".as_slice()]),
                NameLookup::Found(_)
            )
        };

        cluster.host(2).kernel.lock().is_paused = true;
        let (attached, ()) = tokio::join!(cluster.attach(2, "c"), async {
            eventually("node 1 installs the return path", || {
                cluster.plan(1, |plan| plan.remote_endpoints.len()) == Some(2)
            })
            .await;
            let early = [1, 2].map(resolves);
            cluster.host(2).kernel.lock().is_paused = false;
            assert_eq!(early, [false, false]);
        });
        attached.unwrap();
        assert!(resolves(2));
        eventually("node 1 resolves the name", || resolves(1)).await;
        for number in 1..=2 {
            cluster.stop(number).await;
        }
    });
}

#[test]
fn leaving_clears_state_and_eviction_removes_sas() {
    in_namespace(async {
        let mut cluster = NodeTestCluster::new(3).await;
        for (number, name) in [(1, "a"), (2, "b"), (3, "c")] {
            cluster.attach(number, name).await.unwrap();
        }
        eventually("every pair is open", || cluster.open_pairs() == 6).await;
        let leaving = cluster.node(3).clone();
        leaving.leave().await.unwrap();
        assert!(cluster.host(3).kernel.lock().cleared);
        let files = MembershipFiles::new(&cluster.host(3).directory.path().join("state"));
        assert!(files.load().unwrap().is_none());
        eventually("node 2 learns that node 3 has left", || {
            cluster.node(2).view().peers.len() == 2
        })
        .await;

        let evict = Command::Evict {
            node: cluster.host(2).key.node_id(),
            tokens: Tokens {
                worker: Token {
                    secret: TokenSecret::new([7; TokenSecret::LEN]),
                    expires: None,
                },
                manager: Token {
                    secret: TokenSecret::new([8; TokenSecret::LEN]),
                    expires: None,
                },
            },
        };
        let started = Instant::now();
        cluster.log.apply(evict).unwrap();
        eventually("node 2 learns of its eviction", || {
            cluster.node(2).status().eviction_reason.is_some()
        })
        .await;
        eventually("the evicted node's SAs are deleted", || {
            cluster.host(2).kernel.lock().sas.is_empty()
                && cluster.host(1).kernel.lock().sas.is_empty()
        })
        .await;
        assert!(
            started.elapsed() < Duration::from_secs(10),
            "{:?}",
            started.elapsed()
        );
        cluster.stop(1).await;
    });
}
