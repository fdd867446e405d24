//! Test harness that runs several managers in one process. They advertise documentation-range
//! addresses, which are redirected to loopback ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use ed25519_dalek::VerifyingKey;
use futures_util::future::BoxFuture;
use overlay_cluster::{
    id::{ClusterId, EpochName, Generation, NodeId},
    identity::{
        Role,
        authority::{Authority, Validity},
        node_key::NodeKey,
        revocation::MemberStatus,
        trust::TrustBundle,
    },
    key::{
        epochs::{NewEpoch, RotationPolicy},
        schedule::EpochSecrets,
    },
    log::{
        settings::ClusterSettings,
        tokens::{Token, TokenSecret, Tokens},
    },
    member::{Contact, MemberKey},
    member_list::JoinCandidate,
    names::{NodeName, SoftwareVersion},
    replicated::{
        command::{Command, CommandOutcome, Genesis},
        state::ClusterState,
    },
};
use overlay_control::{
    member::CommandProposalError,
    raft::{RaftRequest, RaftRequestError, RaftResponse},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_gossip::anti_entropy::SyncError;
use overlay_key_rotation::{Acknowledgement, RotationDigest};
use overlay_node::AddressUse;
use overlay_primitives::time::Timestamp;
use overlay_transport::{
    control::{
        client::{AddressOverrides, ControlClient},
        limits::{ClientLimits, ServerLimits},
        request_handler::{ControlBackend, RequestHandler},
        server::ControlServer,
    },
    tls::{Tls, TlsIdentity, TrustSource},
};
use parking_lot::RwLock;
use rand::{SeedableRng as _, rngs::StdRng};
use rustls::{pki_types::UnixTime, time_provider::TimeProvider};
use tokio::{
    net::TcpListener,
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use zeroize::Zeroizing;

use super::super::{
    status::{RaftMemberStatus, VotingRole},
    *,
};
use crate::store::seal::{Seal, StoreSealError, ValueName};

pub const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

/// Generous, so that the tests also pass on a heavily loaded machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub fn rng(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

pub fn key(n: u8) -> NodeKey {
    NodeKey::generate(&mut rng(1000 + u64::from(n)))
}

pub fn node(n: u8) -> NodeId {
    key(n).node_id()
}

pub fn name(n: u8) -> NodeName {
    NodeName::new(format!("node-{n}")).expect("a name")
}

fn control(n: u8) -> SocketAddr {
    ([192, 0, 2, n], 7946).into()
}

pub fn applicant(n: u8) -> JoinCandidate {
    JoinCandidate {
        key: MemberKey::new(key(n).public().to_bytes()).expect("a key"),
        name: name(n),
        contact: Contact {
            vteps: [[192, 0, 2, n].into()].into_iter().collect(),
            control: control(n),
            software: SoftwareVersion::new(env!("CARGO_PKG_VERSION")).expect("a version"),
        },
        labels: Default::default(),
    }
}

pub fn tokens(n: u8) -> Tokens {
    let token = |n| Token {
        secret: TokenSecret::new([n; TokenSecret::LEN]),
        expires: None,
    };
    Tokens {
        worker: token(n),
        manager: token(n + 100),
    }
}

/// A clock shared by all test nodes. It runs in real time, and tests can also advance it.
#[derive(Debug)]
pub struct SharedTestClock {
    started: Instant,
    ahead: AtomicU64,
}

impl SharedTestClock {
    pub fn advance(&self, time: Duration) {
        self.ahead
            .fetch_add(time.as_millis() as u64, Ordering::SeqCst);
    }

    fn millis(&self) -> u64 {
        let ahead = self.ahead.load(Ordering::SeqCst);
        1_800_000_000_000 + ahead + self.started.elapsed().as_millis() as u64
    }
}

impl Clock for SharedTestClock {
    fn now(&self) -> Option<Timestamp> {
        Some(Timestamp::from_millis(self.millis()))
    }
}

/// One node's clock: the shared test clock plus an offset of `ahead` milliseconds.
#[derive(Debug)]
pub struct SkewedClock {
    time: Arc<SharedTestClock>,
    pub ahead: AtomicU64,
}

impl Clock for SkewedClock {
    fn now(&self) -> Option<Timestamp> {
        let ahead = self.ahead.load(Ordering::SeqCst);
        Some(Timestamp::from_millis(self.time.millis() + ahead))
    }
}

impl TimeProvider for SharedTestClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_millis(
            self.millis(),
        )))
    }
}

struct TestSeal;

impl Seal for TestSeal {
    fn seal(&self, _: ValueName, plain: &[u8]) -> Result<Vec<u8>, StoreSealError> {
        Ok(plain.to_vec())
    }

    fn open(&self, _: ValueName, sealed: &[u8]) -> Result<Zeroizing<Vec<u8>>, StoreSealError> {
        Ok(sealed.to_vec().into())
    }
}

/// A [`Liveness`] whose set of live nodes the test controls.
#[derive(Debug)]
pub struct FakeLiveness(pub RwLock<Option<BTreeSet<NodeId>>>);

impl Default for FakeLiveness {
    fn default() -> Self {
        Self(RwLock::new(Some(BTreeSet::new())))
    }
}

impl Liveness for FakeLiveness {
    fn alive(&self) -> Option<BTreeSet<NodeId>> {
        self.0.read().clone()
    }

    fn address_use(&self) -> Option<AddressUse> {
        None
    }
}

#[derive(Debug)]
struct SeededRngSource(AtomicU64);

impl RngSource for SeededRngSource {
    fn rng(&self) -> Result<StdRng, getrandom::Error> {
        Ok(rng(self.0.fetch_add(1, Ordering::SeqCst)))
    }
}

/// The control backend and trust source of one test node. It takes membership from the node's own
/// cluster state, and falls back to a shared list for nodes that the state does not contain.
pub struct TestBackend {
    trust: Arc<TrustBundle>,
    fallback_members: Arc<RwLock<BTreeMap<NodeId, MemberStatus>>>,
    withholds_entries: Arc<AtomicBool>,
    pub manager: RwLock<Option<ClusterManager>>,
}

impl std::fmt::Debug for TestBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TestBackend")
    }
}

impl TestBackend {
    fn manager(&self) -> Option<ClusterManager> {
        self.manager.read().clone()
    }
}

/// Returns the fallback status for a node that is not in the cluster state yet.
fn initial_status(role: Role) -> MemberStatus {
    let joined = Timestamp::from_millis(0);
    MemberStatus::Member { role, joined }
}

impl TrustSource for TestBackend {
    fn trust(&self) -> Arc<TrustBundle> {
        self.trust.clone()
    }

    fn member_status(&self, node: NodeId) -> MemberStatus {
        let fallback = self.fallback_members.read().get(&node).copied();
        let in_log = self.manager().and_then(|managers| {
            managers.with_log(|log| Some(log?.member_list().member_status(&node)))
        });
        match in_log {
            None | Some(MemberStatus::Unknown) => fallback.unwrap_or(MemberStatus::Unknown),
            Some(status) => status,
        }
    }
}

impl ControlBackend for TestBackend {
    fn with_log(&self, read: &mut dyn FnMut(Option<&ClusterState>)) {
        match self.manager() {
            Some(managers) => managers.with_log(read),
            None => read(None),
        }
    }

    fn changes(&self) -> watch::Receiver<u64> {
        match self.manager() {
            Some(managers) => managers.changes(),
            None => watch::channel(0).1,
        }
    }

    fn issue_certificate(&self, _: &VerifyingKey, _: Role) -> Result<Vec<u8>, String> {
        Err("no authority".into())
    }

    fn propose(
        &self,
        command: Command,
    ) -> BoxFuture<'_, Result<CommandOutcome, CommandProposalError>> {
        Box::pin(async move {
            match self.manager() {
                Some(managers) => managers.propose(command).await,
                None => Err(CommandProposalError::NotLeader { leader: None }),
            }
        })
    }

    fn on_acknowledgement(&self, _: Acknowledgement) {}

    fn on_digest(&self, node: NodeId, digest: RotationDigest) {
        if let Some(managers) = self.manager() {
            managers.record_digest(node, digest);
        }
    }

    fn handle_sync(&self, _: NodeId, _: &[u8]) -> Result<Vec<u8>, SyncError> {
        Err(SyncError::Malformed)
    }

    fn handle_raft(&self, from: NodeId, request: RaftRequest) -> BoxFuture<'_, RaftResponse> {
        Box::pin(async move {
            match self.manager() {
                Some(managers)
                    if matches!(request, RaftRequest::Append { .. })
                        && self.withholds_entries.load(Ordering::SeqCst)
                        && managers.with_log(|log| log.is_some()) =>
                {
                    RaftResponse::Rejected(RaftRequestError::NoLog)
                }
                Some(managers) => managers.handle_raft(from, request).await,
                None => RaftResponse::Rejected(RaftRequestError::NoLog),
            }
        })
    }
}

pub struct TestManagerNode {
    pub backend: Arc<TestBackend>,
    pub handler: Arc<RequestHandler>,
    pub client: ControlClient,
    pub own: Arc<TlsIdentity>,
    pub clock: Arc<SkewedClock>,
    pub setup: ManagerSetup,
    serving: Option<(watch::Sender<bool>, JoinHandle<()>)>,
    _directory: tempfile::TempDir,
}

impl TestManagerNode {
    pub fn manager(&self) -> ClusterManager {
        self.backend.manager().expect("the manager is running")
    }

    async fn serve(&mut self, overrides: &AddressOverrides, n: u8) {
        let limits = ServerLimits::default();
        let server = ControlServer::new(self.client.tls().clone(), self.handler.clone(), limits);
        let server = server.expect("a server");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.expect("a port");
        let address = listener.local_addr().expect("an address");
        overrides.write().insert(control(n), address);
        let (stop, stopped) = watch::channel(false);
        self.serving = Some((stop, tokio::spawn(server.serve(listener, stopped))));
    }

    async fn stop(&mut self) {
        let managers = self.backend.manager.write().take();
        if let Some((_, serving)) = self.serving.take() {
            // Aborting the server task also closes its connections.
            serving.abort();
            let _ = serving.await;
        }
        if let Some(managers) = managers {
            managers.shutdown().await;
        }
    }

    /// Waits until the stopped node's store file is unlocked. The tasks of its connections hold the
    /// file for a moment after shutdown, whereas a real process would release it on exit.
    async fn wait_for_store_unlock(&self) {
        let Ok(file) = std::fs::File::open(&self.setup.store) else {
            return;
        };
        for _ in 0..1000 {
            if file.try_lock().is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the store is still locked ten seconds after shutdown");
    }
}

pub struct RaftTestCluster {
    pub authority: Authority,
    pub time: Arc<SharedTestClock>,
    pub liveness: Arc<FakeLiveness>,
    fallback_members: Arc<RwLock<BTreeMap<NodeId, MemberStatus>>>,
    address_overrides: AddressOverrides,
    withholds_entries: Arc<AtomicBool>,
    pub nodes: BTreeMap<u8, TestManagerNode>,
    /// The store of the nodes that are added from now on.
    pub object_store: Option<Arc<dyn saved::ObjectStore>>,
}

fn timing() -> Timing {
    Timing {
        heartbeat: Duration::from_millis(250),
        election: (Duration::from_millis(1500), Duration::from_secs(4)),
        tick: Duration::from_millis(150),
        propose_timeout: Duration::from_secs(4),
        leader_timeout: Duration::from_secs(6),
        membership_timeout: Duration::from_secs(6),
    }
}

/// Returns a rotation policy with a staging deadline and a grace period of two seconds each.
pub fn policy() -> RotationPolicy {
    RotationPolicy {
        interval: Duration::from_secs(3600),
        deadline: Duration::from_secs(2),
        grace: Duration::from_secs(2),
        urgent_deadline: Duration::from_secs(1),
        urgent_grace: Duration::from_secs(1),
    }
}

impl RaftTestCluster {
    /// Creates a cluster whose only manager is node 1.
    pub async fn new() -> Self {
        Self::with_store(None).await
    }

    pub async fn with_store(store: Option<Arc<dyn saved::ObjectStore>>) -> Self {
        let mut cluster = Self::empty();
        cluster.object_store = store;
        cluster.add(1, Role::Manager).await;
        let genesis = cluster.genesis();
        let setup = cluster.nodes[&1].setup.clone();
        let managers = bootstrap(setup, genesis).await.expect("a cluster");
        cluster.set_manager(1, managers);
        cluster
    }

    pub fn empty() -> Self {
        let time = Arc::new(SharedTestClock {
            started: Instant::now(),
            ahead: AtomicU64::new(0),
        });
        let now = Clock::now(&*time).expect("a time");
        let authority = Authority::generate(CLUSTER, &Validity::default(), now, &mut rng(1));
        Self {
            authority: authority.expect("an authority"),
            time,
            liveness: Arc::default(),
            fallback_members: Arc::default(),
            address_overrides: AddressOverrides::default(),
            withholds_entries: Arc::default(),
            nodes: BTreeMap::new(),
            object_store: None,
        }
    }

    pub fn genesis(&self) -> Genesis {
        let secrets = EpochSecrets::random(&mut rng(2));
        Genesis {
            cluster: CLUSTER,
            authority: self.authority.clone(),
            manager: applicant(1),
            tokens: tokens(1),
            epoch: NewEpoch {
                name: secrets.name(0, 1),
                secrets,
            },
            policy: policy(),
            settings: ClusterSettings::default(),
        }
    }

    /// Creates a cluster with managers 1 to `n`, and waits until all are voters.
    pub async fn with_managers(n: u8) -> Self {
        let mut cluster = Self::new().await;
        for next in 2..=n {
            cluster.join(next).await;
        }
        cluster
            // Wait until every manager sees the final membership. An unfinished change also needs a
            // majority of the old voters.
            .wait_until("all managers are voters", |cluster| {
                cluster
                    .running()
                    .all(|at| cluster.voter_count(at) == usize::from(n))
            })
            .await;
        cluster
    }

    pub fn certificate(&self, n: u8, role: Role) -> Vec<u8> {
        let now = Clock::now(&*self.time).expect("a time");
        let key = key(n).public();
        self.authority
            .issue_for_member(
                now,
                &key,
                role,
                &Validity::default(),
                now,
                &mut rng(u64::from(n) + 50),
            )
            .expect("issues")
    }

    /// Adds node `n` with a running control server, but without a Raft manager.
    pub async fn add(&mut self, n: u8, role: Role) {
        let certificate = self.certificate(n, role);
        let own = Arc::new(
            TlsIdentity::new(key(n), &certificate).expect("the certificate matches the key"),
        );
        let fallback = self.fallback_members.clone();
        fallback.write().insert(node(n), initial_status(role));
        let backend = Arc::new(TestBackend {
            trust: Arc::new(TrustBundle::new(self.authority.root().clone())),
            fallback_members: fallback,
            withholds_entries: self.withholds_entries.clone(),
            manager: RwLock::default(),
        });
        let tls = Tls::new(own.clone(), backend.clone(), self.time.clone());
        let mut client = ControlClient::new(tls, ClientLimits::default()).expect("a client");
        client.address_overrides = self.address_overrides.clone();
        let handler = RequestHandler::new(node(n), backend.clone(), client.clone(), None);
        let directory = tempfile::tempdir().expect("a directory");
        let clock = Arc::new(SkewedClock {
            time: self.time.clone(),
            ahead: AtomicU64::new(0),
        });
        let setup = ManagerSetup {
            node: node(n),
            index: PeerIndex::new(n.into()).expect("an index"),
            control: control(n),
            client: client.clone(),
            store: directory.path().join("managers.redb"),
            seal: Arc::new(TestSeal),
            min_log_index: None,
            clock: clock.clone(),
            liveness: self.liveness.clone(),
            random: Arc::new(SeededRngSource(AtomicU64::new(u64::from(n) << 32))),
            timing: timing(),
            object_store: self.object_store.clone(),
        };
        let mut added = TestManagerNode {
            backend,
            handler,
            client,
            own,
            clock,
            setup,
            serving: None,
            _directory: directory,
        };
        added.serve(&self.address_overrides, n).await;
        self.nodes.insert(n, added);
    }

    /// While `is_withheld`, a new manager receives the leader's snapshot, but no later log entries.
    pub fn withhold_entries(&self, is_withheld: bool) {
        self.withholds_entries.store(is_withheld, Ordering::SeqCst);
    }

    pub fn set_manager(&self, n: u8, managers: ClusterManager) {
        *self.nodes[&n].backend.manager.write() = Some(managers);
    }

    /// Joins node `n` with the manager token, and starts its manager, which then awaits promotion.
    pub async fn join(&mut self, n: u8) {
        let token = tokens(1).manager.hash(CLUSTER);
        let applicant = applicant(n);
        let outcome = self.propose(Command::Join { token, applicant }).await;
        let CommandOutcome::Joined { index, .. } = outcome else {
            panic!("{outcome:?}")
        };
        self.add(n, Role::Manager).await;
        self.nodes.get_mut(&n).unwrap().setup.index = index;
        let setup = self.nodes[&n].setup.clone();
        let managers = await_promotion(setup).await.expect("starts");
        self.set_manager(n, managers);
    }

    /// Proposes `command` through a running node, which forwards it to the leader. Panics on
    /// failure.
    pub async fn propose(&self, command: Command) -> CommandOutcome {
        let started = Instant::now();
        loop {
            match self.try_propose(command.clone()).await {
                // On a busy machine, an election can outlast the request handler's timeout.
                Err(CommandProposalError::NoLeader(_)) if started.elapsed() < TEST_TIMEOUT => {}
                result => return result.unwrap_or_else(|error| panic!("{error}")),
            }
        }
    }

    pub async fn try_propose(
        &self,
        command: Command,
    ) -> Result<CommandOutcome, CommandProposalError> {
        let mut last = CommandProposalError::NotLeader { leader: None };
        let started = Instant::now();
        while started.elapsed() < TEST_TIMEOUT {
            let at = self.running().next_back().expect("a manager");
            match self.nodes[&at]
                .handler
                .propose(command.clone(), false)
                .await
            {
                Err(rejection @ CommandProposalError::NotLeader { .. }) => last = rejection,
                result => return result,
            }
            sleep(Duration::from_millis(100)).await;
        }
        Err(last)
    }

    pub fn running(&self) -> impl DoubleEndedIterator<Item = u8> {
        let run = |(n, node): (&u8, &TestManagerNode)| node.backend.manager().map(|_| *n);
        self.nodes.iter().filter_map(run)
    }

    /// Returns the leader's node number, if all running managers agree on the leader.
    pub fn leader(&self) -> Option<u8> {
        let mut running = self.running();
        let leader = running.find(|n| self.nodes[n].manager().is_leader())?;
        let id = node(leader);
        let agrees = |n: u8| {
            self.nodes[&n]
                .manager()
                .leader()
                .is_some_and(|(it, _)| it == id)
        };
        self.running().all(agrees).then_some(leader)
    }

    /// Returns the number of full voters, as seen by node `seen_by`.
    pub fn voter_count(&self, seen_by: u8) -> usize {
        let managers = self.nodes[&seen_by].manager().status().managers;
        let votes = |it: &&RaftMemberStatus| it.voting_role == VotingRole::Voter;
        managers.iter().filter(votes).count()
    }

    pub fn voters(&self, seen_by: u8) -> BTreeSet<u64> {
        self.nodes[&seen_by].manager().0.log.members()
    }

    pub async fn wait_until(&self, description: &str, condition: impl Fn(&Self) -> bool) {
        let waited = timeout(TEST_TIMEOUT, async {
            while !condition(self) {
                sleep(Duration::from_millis(30)).await;
            }
        });
        if waited.await.is_err() {
            for n in self.running() {
                eprintln!("{n}: {:#?}", self.nodes[&n].manager().status());
            }
            panic!("timed out waiting for: {description}");
        }
    }

    pub async fn wait_for_leader(&self) -> u8 {
        self.wait_until("a leader", |cluster| cluster.leader().is_some())
            .await;
        self.leader().expect("a leader")
    }

    pub async fn kill(&mut self, n: u8) {
        let node = self.nodes.get_mut(&n).expect("a node");
        node.stop().await;
        node.wait_for_store_unlock().await;
    }

    /// Restarts node `n`'s control server and manager on its existing store.
    pub async fn restart(&mut self, n: u8) {
        let overrides = self.address_overrides.clone();
        let node = self.nodes.get_mut(&n).expect("a node");
        node.serve(&overrides, n).await;
        let managers = open(node.setup.clone()).await.expect("opens");
        self.set_manager(n, managers);
    }

    pub async fn stop(&mut self) {
        for node in self.nodes.values_mut() {
            node.stop().await;
        }
    }

    /// Calls `read` with node `n`'s cluster state. Panics if the node has none.
    pub fn with_log<T>(&self, n: u8, read: impl FnOnce(&ClusterState) -> T) -> T {
        let managers = self.nodes[&n].manager();
        managers.with_log(|log| read(log.expect("a cluster")))
    }

    /// Like [`Self::with_log`], but returns `None` if the node has no cluster state yet.
    pub fn try_with_log<T>(&self, n: u8, read: impl FnOnce(&ClusterState) -> T) -> Option<T> {
        let managers = self.nodes[&n].manager();
        managers.with_log(|log| log.map(read))
    }

    pub fn epoch(&self, n: u8) -> EpochName {
        self.with_log(n, |log| log.epochs().current())
    }

    /// Builds the key rotation digest with which a node reports that it is ready for `epoch`.
    pub fn ready_digest(epoch: EpochName, sequence: u64) -> RotationDigest {
        RotationDigest {
            generation: Generation(1),
            sequence,
            epoch,
            has_secrets: true,
            peers: 0,
            ready: 0,
            laggards: Vec::new(),
            oldest: None,
            exhausted: None,
        }
    }
}

/// Builds a command that sets the number of SA lanes (parallel IPsec SAs per peer). Tests use it
/// because its effect is easy to check with [`lanes_of`].
pub fn set_lanes(lanes: u8) -> Command {
    Command::SetSettings(ClusterSettings {
        lanes: Some(lanes),
        ..ClusterSettings::default()
    })
}

pub fn lanes_of(log: &ClusterState) -> Option<u8> {
    log.settings().lanes
}
