//! The node's manager role, which is inactive on a worker and may be locked on a manager.
//!
//! [`ManagerRole`] also serves other nodes' control requests, using the cluster state and the
//! running node.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use ed25519_dalek::{SigningKey, VerifyingKey};
use futures_util::future::BoxFuture;
use overlay_cluster::{
    id::NodeId,
    identity::{
        Role,
        authority::Validity,
        unlock::{DataKey, LockKind, UnlockKey},
    },
    key::sealed::{UnsealKey, UnsealRequest},
    member_list::MemberListError,
    network::blocks::AddressReleaseRequest,
    replicated::recovery::RestoreBasis,
    replicated::{
        command::{Command, CommandOutcome, Genesis},
        demotions::Demotions,
        history::{Evidence, ViewSigner},
        shared_secrets::SharedSecrets,
        state::{ClusterState, LogState},
        store::StoreRow,
        view::{ClusterView, ViewUpdate, ViewVersion},
    },
};
use overlay_control::{
    handler::Caller,
    member::CommandProposalError,
    raft::{RaftRequest, RaftRequestError, RaftResponse},
};
use overlay_endpoint::owned_limits::HostNetworks;
use overlay_gossip::anti_entropy::SyncError;
use overlay_key_rotation::{Acknowledgement, RotationDigest};
use overlay_managers::{
    self as managers, Clock as _, ClusterManager, ClusterManagerError, HostClock, HostRandom,
    Liveness, ManagerSetup, RngSource as _, Timing, saved::ObjectStore, store::seal::ManagerSeal,
};
use overlay_node::AddressUse;
use overlay_primitives::diagnostic::Message;
use overlay_storage::{
    StateError,
    manager::{ManagerFiles, ManagerKey},
};
use overlay_transport::control::{client::ControlClient, request_handler::ControlBackend};
use parking_lot::{Mutex, RwLock};
use tokio::{sync::watch, time::Instant};

use crate::{error::StartError, machine::SharedMachine};

/// Log target for requests from other nodes. Users filter on this name.
const PEER_LOG_TARGET: &str = "overlay_agent::daemon::agent::office";

/// Time after the node's start during which gossip's liveness information is not used. Gossip needs
/// about this long to detect a dead node.
const GOSSIP_WARMUP: Duration = Duration::from_secs(15);

/// Selects how a node's manager role is initialized at startup.
pub enum ManagerStart {
    /// Starts Raft from the stored manager state if the node's role is manager.
    AsStored,
    /// Like [`Self::AsStored`], for a node that this process has just stopped. Holds the data key if
    /// the manager state was unlocked, and the version of that node's view.
    Restarted(Option<DataKey>, ViewVersion),
    /// Creates a new cluster with this node as its first manager.
    Bootstrap(Box<Genesis>, DataKey),
    /// Restores a cluster from a backup, with this node as its only manager.
    Restore(Box<LogState>, RestoreBasis, DataKey),
    /// Runs a state that this node has taken over as its only manager.
    TakeOver(Box<LogState>, DataKey),
}

/// Whether this node is a manager, and whether its state is unlocked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManagerState {
    Worker,
    Locked,
    Running,
}

enum State {
    Worker,
    /// The stored manager state is encrypted, and an operator must unlock it.
    Locked,
    Running {
        seal: Arc<ManagerSeal>,
        manager: ClusterManager,
    },
}

/// The parts of the running node that the manager role uses.
pub(crate) trait RunningNode: Send + Sync {
    fn machine(&self) -> &SharedMachine;

    /// Writes the current view to disk.
    fn persist_view(&self) -> BoxFuture<'_, Result<(), StateError>>;

    /// Releases an address that another node requests. Returns whether one was released.
    fn yield_address(&self, request: AddressReleaseRequest) -> BoxFuture<'_, bool>;

    /// Responds to an overview request from another node.
    fn handle_overview(
        &self,
        caller: Caller,
        query: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, String>>;
}

/// Tracks whether this node is a manager, and owns its [`ClusterManager`] while Raft is running.
pub struct ManagerRole {
    pub files: ManagerFiles,
    client: ControlClient,
    object_store: Option<Arc<dyn ObjectStore>>,
    state: RwLock<State>,
    signer: Mutex<ViewSigner>,
    /// A weak reference to the running node, and the time at which the node started.
    runtime: OnceLock<(Weak<dyn RunningNode>, Instant)>,
    /// Serializes starting, unlocking and stopping the manager role, and changing its keys.
    pub(crate) transition_lock: tokio::sync::Mutex<()>,
    /// The key from [`Self::prepare_unlock_key`], and the time of that call.
    pub(crate) prepared_key: Mutex<Option<(UnlockKey, Instant)>>,
    /// The key from before a restart of the node or of Raft, until the manager has started or the
    /// node is a worker.
    pub(crate) inherited_key: Mutex<Option<DataKey>>,
    /// The cluster incarnation for which [`Self::discard_superseded_state`] has last succeeded.
    pub(crate) incarnation: Mutex<Option<u32>>,
    /// This node's demotions in the view that was last passed to that method.
    pub(crate) demotions: Mutex<Option<Demotions>>,
    /// The reason why this node cannot run in its assigned role, if any.
    problem: Mutex<Option<Message>>,
    /// A counter that is incremented when the view, the cluster state or the [`ManagerState`]
    /// changes.
    pub(crate) changed: watch::Sender<u64>,
}

impl ManagerRole {
    /// Creates the role in the worker state. [`Self::open`] starts the manager.
    pub(crate) fn new(
        files: ManagerFiles,
        client: ControlClient,
        node_key: SigningKey,
        object_store: Option<Arc<dyn ObjectStore>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            files,
            client,
            object_store,
            state: RwLock::new(State::Worker),
            signer: Mutex::new(ViewSigner::new(node_key)),
            runtime: OnceLock::new(),
            transition_lock: tokio::sync::Mutex::new(()),
            prepared_key: Mutex::default(),
            inherited_key: Mutex::default(),
            incarnation: Mutex::default(),
            demotions: Mutex::default(),
            problem: Mutex::default(),
            changed: watch::Sender::new(0),
        })
    }

    /// Registers the running node, so that requests from other nodes can be passed to it.
    pub(crate) fn set_runtime(&self, node: &Arc<impl RunningNode + 'static>) {
        let node = Arc::downgrade(node);
        // Only the first call has an effect.
        let _already = self.runtime.set((node, Instant::now()));
    }

    pub fn state(&self) -> ManagerState {
        match *self.state.read() {
            State::Worker => ManagerState::Worker,
            State::Locked => ManagerState::Locked,
            State::Running { .. } => ManagerState::Running,
        }
    }

    /// Returns the Raft manager, or `None` on a worker or a locked manager.
    pub fn cluster_manager(&self) -> Option<ClusterManager> {
        match &*self.state.read() {
            State::Running { manager, .. } => Some(manager.clone()),
            State::Worker | State::Locked => None,
        }
    }

    /// Returns the seal that encrypts the manager state, or `None` on a worker or a locked manager.
    pub(crate) fn seal(&self) -> Option<Arc<ManagerSeal>> {
        match &*self.state.read() {
            State::Running { seal, .. } => Some(seal.clone()),
            State::Worker | State::Locked => None,
        }
    }

    /// Starts the first manager of a new or restored cluster, and returns this node's view. Returns
    /// `None` if the node starts from its stored state.
    pub(crate) async fn bootstrap_or_restore(
        self: &Arc<Self>,
        start: ManagerStart,
        view: &ClusterView,
    ) -> Result<Option<ClusterView>, StartError> {
        let (seal, manager) = match start {
            ManagerStart::AsStored => return Ok(None),
            ManagerStart::Restarted(key, _) => {
                *self.inherited_key.lock() = key;
                return Ok(None);
            }
            ManagerStart::Bootstrap(genesis, key) => {
                let (setup, seal) = self.setup(view, &key)?;
                (seal, managers::bootstrap(setup, *genesis).await?)
            }
            ManagerStart::Restore(state, basis, key) => {
                let (setup, seal) = self.setup(view, &key)?;
                (seal, managers::restore(setup, &state, basis).await?)
            }
            ManagerStart::TakeOver(state, key) => {
                let (setup, seal) = self.setup(view, &key)?;
                (seal, managers::open_taken_over(setup, &state).await?)
            }
        };
        self.set_state(State::Running {
            seal,
            manager: manager.clone(),
        });
        manager.with_log(|log| {
            let log = log.ok_or(StartError::EmptyLog)?;
            match log.view_update(&view.node, None)? {
                ViewUpdate::Full(view) => Ok(Some(*view)),
                ViewUpdate::Delta(_) => unreachable!("who has nothing gets the whole view"),
            }
        })
    }

    /// Opens or creates the manager state and starts Raft. If the state is locked, only enters
    /// [`ManagerState::Locked`].
    pub(crate) async fn open(self: &Arc<Self>, view: &ClusterView) -> Result<(), StartError> {
        let files = &self.files;
        let opened = if files.exists()? {
            files.open()?
        } else if files.watermark.read()?.is_some() {
            let path = files.store_path();
            return Err(ClusterManagerError::NoStore { path }.into());
        } else {
            let created = files.create(LockKind::Disk, &mut rng()?)?;
            files.record_incarnation(view.version.incarnation)?;
            ManagerKey::Open(created.key)
        };
        let inherited = self.inherited_key.lock().clone();
        match (opened, inherited) {
            (ManagerKey::Open(key), _) | (ManagerKey::Locked, Some(key)) => {
                self.start(view, key).await
            }
            (ManagerKey::Locked, None) => {
                tracing::warn!("the manager state is locked; unlock it with `overlay unlock`");
                self.set_state(State::Locked);
                Ok(())
            }
        }
    }

    /// Starts the manager on the store that `view` names.
    pub(crate) async fn start(
        self: &Arc<Self>,
        view: &ClusterView,
        key: DataKey,
    ) -> Result<(), StartError> {
        let (row, (setup, seal)) = (StoreRow::read(&view.rows), self.setup(view, &key)?);
        // The next agent opens the store that the stored view names, and deletes the other store's
        // files. Before the node runs, `view` is the stored view.
        let replaces_files = row.etcd.is_some() == setup.store.exists();
        if let Some(node) = self.runtime().filter(|_| replaces_files) {
            node.persist_view().await?;
        }
        if row.etcd.is_some() {
            // Remove the watermark first, because one without its Raft log blocks a later start.
            self.files.watermark.remove()?;
        }
        managers::finish_move(&setup.store, &row, setup.index)?;
        if let Some(location) = &row.etcd {
            let previous = self
                .cluster_manager()
                .map(|it| it.state())
                .unwrap_or_default();
            let manager = managers::open_etcd(setup, view, location, previous);
            tracing::info!("this node is running as a manager on {location}");
            self.set_state(State::Running { seal, manager });
            return Ok(());
        }
        let mark = self
            .files
            .watermark
            .read()?
            .filter(|mark| mark.matches_key(&key));
        let setup = ManagerSetup {
            min_log_index: mark.map(|mark| mark.index),
            ..setup
        };
        let manager = if self.files.store_path().exists() || setup.min_log_index.is_some() {
            managers::open(setup).await?
        } else {
            managers::await_promotion(setup).await?
        };
        tracing::info!("this node is running as a manager");
        self.set_state(State::Running { seal, manager });
        Ok(())
    }

    /// Replaces the running manager if `view` names another store.
    pub(crate) async fn follow_move(
        self: &Arc<Self>,
        view: &ClusterView,
    ) -> Result<(), StartError> {
        let row = StoreRow::read(&view.rows);
        let previous = self.cluster_manager().filter(|it| !it.uses_store(&row));
        let Some((previous, key)) = previous.zip(self.seal().map(|it| it.key())) else {
            return Ok(());
        };
        if let Err(error) = self.start(view, key.clone()).await {
            // The retry must not need the unlock key.
            *self.inherited_key.lock() = Some(key);
            self.stop().await;
            return Err(error);
        }
        if previous.etcd().is_none() {
            // Followers learn from the next heartbeat that the move is committed.
            tokio::time::sleep(Timing::default().heartbeat * 2).await;
        }
        previous.shutdown().await;
        Ok(())
    }

    /// Shuts down Raft and returns to the worker state. The manager files stay on disk.
    pub(crate) async fn stop(&self) {
        let before = std::mem::replace(&mut *self.state.write(), State::Worker);
        if let State::Running { manager, .. } = before {
            manager.shutdown().await;
        }
    }

    /// Like [`Self::stop`], but returns the data key if the manager state was unlocked.
    pub(crate) async fn stop_and_take_key(&self) -> Option<DataKey> {
        // A change of the lock replaces the data key.
        let _guard = self.transition_lock.lock().await;
        let inherited = self.inherited_key.lock().take();
        let key = self.seal().map(|it| it.key()).or(inherited);
        self.stop().await;
        key
    }

    /// Like [`Self::stop`], but the next start needs no unlock key.
    pub(crate) async fn stop_and_keep_key(&self) {
        let _guard = self.transition_lock.lock().await;
        if let Some(seal) = self.seal() {
            *self.inherited_key.lock() = Some(seal.key());
        }
        self.stop().await;
    }

    /// Shuts down Raft and deletes the manager state from disk.
    pub async fn stop_and_remove_state(&self) -> Result<(), StartError> {
        let _guard = self.transition_lock.lock().await;
        self.stop().await;
        Ok(self.files.clear()?)
    }

    pub fn problem(&self) -> Option<Message> {
        self.problem.lock().clone()
    }

    /// Sets or clears the role's current problem. Returns the problem if it differs from the
    /// previous one, so that the caller logs it only once.
    pub(crate) fn set_problem(&self, problem: Option<Message>) -> Option<Message> {
        let mut current = self.problem.lock();
        let new_problem = problem.clone().filter(|_| *current != problem);
        *current = problem;
        new_problem
    }

    fn setup(
        self: &Arc<Self>,
        view: &ClusterView,
        key: &DataKey,
    ) -> Result<(ManagerSetup, Arc<ManagerSeal>), StartError> {
        let own = view.peers.get(&view.node);
        let own = own.ok_or(MemberListError::Unknown(view.node))?;
        let seal = Arc::new(ManagerSeal::new(key, view.cluster));
        let setup = ManagerSetup {
            node: view.node,
            index: own.index,
            control: own.contact.control,
            client: self.client.clone(),
            store: self.files.store_path(),
            seal: seal.clone(),
            min_log_index: None,
            clock: Arc::new(HostClock),
            liveness: self.clone(),
            random: Arc::new(HostRandom),
            timing: Timing::default(),
            object_store: self.object_store.clone(),
        };
        Ok((setup, seal))
    }

    fn set_state(&self, state: State) {
        *self.inherited_key.lock() = None;
        *self.state.write() = state;
        self.changed.send_modify(|count| *count += 1);
    }

    fn runtime(&self) -> Option<Arc<dyn RunningNode>> {
        self.runtime.get()?.0.upgrade()
    }
}

pub(crate) fn rng() -> Result<rand::rngs::StdRng, StartError> {
    HostRandom.rng().map_err(StartError::Random)
}

impl Liveness for ManagerRole {
    /// Returns the nodes that are up, or `None` during [`GOSSIP_WARMUP`]. A manager can become the
    /// leader before gossip has found all live nodes. It would then consider an epoch ready while
    /// other nodes are still staging it.
    fn alive(&self) -> Option<BTreeSet<NodeId>> {
        let (_, since) = self.runtime.get()?;
        let node = self
            .runtime()
            .filter(|_| since.elapsed() >= GOSSIP_WARMUP)?;
        Some(node.machine().live_nodes())
    }

    fn address_use(&self) -> Option<AddressUse> {
        Some(
            self.runtime()?
                .machine()
                .read(|it| it.lookup().address_use()),
        )
    }

    fn host_networks(&self) -> HostNetworks {
        let node = self.runtime();
        node.map(|it| it.machine().read(|it| it.reachability().host_networks()))
            .unwrap_or_default()
    }

    fn view(&self) -> Option<Arc<ClusterView>> {
        Some(self.runtime()?.machine().view())
    }
}

impl ControlBackend for ManagerRole {
    fn with_log(&self, read: &mut dyn FnMut(Option<&ClusterState>)) {
        match self.cluster_manager() {
            Some(manager) => manager.with_log(read),
            None => read(None),
        }
    }

    fn is_current(&self) -> Option<bool> {
        self.cluster_manager().map(|manager| manager.has_quorum())
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.cluster_manager()
            .map_or_else(|| self.changed.subscribe(), |manager| manager.changes())
    }

    fn issue_certificate(&self, key: &VerifyingKey, role: Role) -> Result<Vec<u8>, String> {
        let manager = self.cluster_manager().ok_or("this node is not a manager")?;
        let now = HostClock.now().ok_or("cannot read the manager's clock")?;
        let mut rng = HostRandom.rng().map_err(|error| error.to_string())?;
        manager.with_log(|log| {
            let log = log.ok_or("this manager has not received the cluster state yet")?;
            log.issue_certificate(key, role, &Validity::default(), now, &mut rng)
                .map_err(|error| error.to_string())
        })
    }

    fn propose(
        &self,
        command: Command,
    ) -> BoxFuture<'_, Result<CommandOutcome, CommandProposalError>> {
        Box::pin(async move {
            match self.cluster_manager() {
                Some(manager) => manager.propose(command).await,
                None => Err(CommandProposalError::NoLeader(
                    "the node that received the request is not a manager".into(),
                )),
            }
        })
    }

    fn on_acknowledgement(&self, message: Acknowledgement) {
        if let Some(node) = self.runtime()
            && let Err(error) = node.machine().update(|machine, now, rng| {
                machine.handle_acknowledgement(message.from, &message, now, rng)
            })
        {
            tracing::debug!(target: PEER_LOG_TARGET, from = %message.from, %error, "ignored an acknowledgement from another node");
        }
    }

    fn on_digest(&self, node: NodeId, digest: RotationDigest) {
        if let Some(manager) = self.cluster_manager() {
            manager.record_digest(node, digest);
        }
    }

    fn store_error(&self) -> Option<CommandProposalError> {
        let fault = self.cluster_manager()?.etcd()?.stale_reason()?;
        Some(CommandProposalError::Store(fault.into()))
    }

    fn on_view_request(&self, node: NodeId, have: ViewVersion) {
        if let Some(log) = self
            .cluster_manager()
            .as_ref()
            .and_then(ClusterManager::etcd)
        {
            log.observe_view(node, have);
        }
    }

    fn sign_view(
        &self,
        log: &ClusterState,
        node: NodeId,
        have: Option<ViewVersion>,
        update: &mut ViewUpdate,
    ) {
        let mut signer = self.signer.lock();
        signer.sign(log, &node, have, update);
    }

    fn handle_evidence(
        &self,
        node: NodeId,
        evidence: Evidence,
    ) -> BoxFuture<'_, Result<(), CommandProposalError>> {
        Box::pin(async move {
            match self.cluster_manager() {
                Some(manager) => manager.handle_evidence(node, evidence).await,
                None => Err(CommandProposalError::NotLeader { leader: None }),
            }
        })
    }

    fn live_nodes(&self) -> std::collections::BTreeSet<NodeId> {
        let node = self.runtime();
        node.map(|it| it.machine().live_nodes()).unwrap_or_default()
    }

    fn handle_sync(&self, peer: NodeId, message: &[u8]) -> Result<Vec<u8>, SyncError> {
        let node = self.runtime().ok_or(SyncError::Unexpected)?;
        node.machine().respond_to_sync(peer, message)
    }

    fn share_secrets(&self, peer: NodeId) -> SharedSecrets {
        let node = self.runtime();
        node.map(|it| it.machine().read(|it| it.share_secrets(&peer)))
            .unwrap_or_default()
    }

    fn unseal_key(&self, peer: NodeId, request: &UnsealRequest) -> Option<UnsealKey> {
        let node = self.runtime()?;
        (node.machine()).read(|it| it.keys().unseal_key(it.view(), &peer, request))
    }

    fn yield_address(&self, request: AddressReleaseRequest) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            match self.runtime() {
                Some(node) => node.yield_address(request).await,
                None => false,
            }
        })
    }

    fn handle_overview(
        &self,
        caller: Caller,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        Box::pin(async move {
            let node = self.runtime().ok_or("its agent is shutting down")?;
            node.handle_overview(caller, request).await
        })
    }

    fn handle_raft(&self, from: NodeId, request: RaftRequest) -> BoxFuture<'_, RaftResponse> {
        Box::pin(async move {
            match self.cluster_manager() {
                Some(manager) => manager.handle_raft(from, request).await,
                None => RaftResponse::Rejected(RaftRequestError::NoLog),
            }
        })
    }
}
