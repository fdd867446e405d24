//! The managers' side of a node: keeps the cluster state in a log, and runs the leader's tasks.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`setup`] | Configuration and dependencies that the node supplies |
//! | [`start`] | Bootstraps, restarts, promotes or restores a manager |
//! | [`log`] | The interface between a manager and its log |
//! | [`raft`], [`etcd`] | The two implementations of the log |
//! | [`moves`] | Moves the cluster state from one log to the other |
//! | [`address`], [`wire`], [`connections`], [`network`] | Transport between managers, over TLS |
//! | [`leader`] | Background tasks, such as key rotation and voter changes |
//! | [`voters`] | Decides the next change of the Raft voters |
//! | [`clocks`] | Detects clock skew between managers |
//! | [`digests`] | Collects the nodes' key rotation digests for the leader |
//! | [`propose`] | Appends commands to the log |
//! | [`retained`] | Retains and restores the policies of removed networks |
//! | [`freshness`] | Checks that this manager's state is current |
//! | [`history`] | Detects that the state was reverted to an old copy |
//! | [`saved`] | Saves the cluster state in an orchestrator's database |
//! | [`reseal`] | Re-encrypts the manager's files with a new data key |
//! | [`serve`] | Handles RPCs from other managers |
//! | [`status`], [`error`] | Status and error types |
//!
//! A manager that is demoted or removed loses its access to the log first and its role afterwards.

pub mod address;
mod clocks;
mod connections;
mod digests;
mod error;
pub mod etcd;
mod freshness;
mod history;
mod lan_blocks;
mod leader;
mod log;
mod moves;
mod network;
mod propose;
mod raft;
mod raft_types;
mod reseal;
mod retained;
pub mod saved;
mod serve;
mod setup;
mod start;
pub mod status;
pub mod store;
pub mod voters;
pub mod wire;

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicBool},
};

use overlay_cluster::{
    id::NodeId,
    replicated::{
        history::BranchId,
        state::{ClusterState, LogState},
        store::StoreRow,
    },
};
use overlay_key_rotation::{
    RotationDigest, schedule::ScheduleInput, status::ClusterRotationStatus,
};
use overlay_primitives::diagnostic::{Finding, ProblemCode};
use overlay_service::index::ServiceIndex;
use tokio::{
    sync::{Mutex, RwLock, watch},
    task::JoinSet,
    time::Instant,
};

use self::{
    address::raft_id, clocks::ClockSkewMonitor, connections::RaftConnections, digests::DigestStore,
    etcd::EtcdLog, log::Log, raft::RaftLog, status::RaftStatus,
};
pub use self::{
    error::ClusterManagerError,
    moves::finish_move,
    reseal::ResealError,
    setup::{Clock, HostClock, HostRandom, Liveness, ManagerSetup, RngSource, Timing},
    start::{await_promotion, bootstrap, open, open_etcd, open_taken_over, remove_store, restore},
};

use crate::store::StateReader;

/// The dependencies that a manager shares with its log.
struct Context {
    setup: ManagerSetup,
    reader: StateReader,
    connections: Arc<RaftConnections>,
    started: Instant,
    /// Whether this manager knows that no [`saved`] state would outlive the quorum.
    lacks_saved_state: AtomicBool,
}

impl Context {
    fn new(setup: ManagerSetup, reader: StateReader) -> Arc<Self> {
        Arc::new(Self {
            connections: RaftConnections::new(setup.client.clone(), setup.index, reader.clone()),
            lacks_saved_state: AtomicBool::new(setup.object_store.is_none()),
            setup,
            reader,
            started: Instant::now(),
        })
    }

    fn with_log<T>(&self, read: impl FnOnce(Option<&ClusterState>) -> T) -> T {
        self.reader.with(|state| read(state.cluster()))
    }

    /// Returns the node name for a Raft ID, or `number <ID>` if the member list has no such node.
    fn manager_name(&self, manager: u64) -> String {
        let name = self.with_log(|log| {
            let listed = log?.member_list();
            let (_, member) = listed.iter().find(|(_, it)| raft_id(it.index) == manager)?;
            Some(member.name.to_string())
        });
        name.unwrap_or_else(|| format!("number {manager}"))
    }
}

/// The implementation behind [`Inner::log`], for the operations that only one of them has.
enum Backend {
    Raft(Arc<RaftLog>),
    Etcd(Arc<EtcdLog>),
}

/// Handle to a running manager. Clones share the same manager, which runs until
/// [`Self::shutdown`] is called.
#[derive(Clone)]
pub struct ClusterManager(Arc<Inner>);

struct Inner {
    context: Arc<Context>,
    log: Arc<dyn Log>,
    backend: Backend,
    digests: DigestStore,
    clocks: ClockSkewMonitor,
    tasks: parking_lot::Mutex<JoinSet<()>>,
    /// Serializes changes to the set of Raft voters.
    voter_change_lock: Mutex<()>,
    /// Serializes the commands that are prepared from the current cluster state, so that each one
    /// sees the effect of the previous one.
    prepare_lock: Mutex<()>,
    /// The services as of the last call to [`Self::service_index`].
    services: parking_lot::Mutex<ServiceIndex>,
    /// Held during a batch of evictions. The leader does not start a key rotation meanwhile.
    eviction_lock: Mutex<()>,
    /// Held shared while appending to the Raft log, and exclusively during a leadership transfer.
    /// Writes must pause then, because followers only start an election when the leader sends
    /// nothing.
    write_gate: RwLock<()>,
    /// The last branch of the history that this process has started.
    branch: Mutex<Option<BranchId>>,
    /// Serializes the handling of evidence, because many nodes send the same proof at once.
    evidence_lock: Mutex<()>,
    /// The nodes that get their addresses back when the given key epoch is retired. Until then,
    /// peers reject the endpoints with those addresses.
    awaiting_addresses: parking_lot::Mutex<BTreeMap<NodeId, u32>>,
    journal: saved::Journal,
}

impl ClusterManager {
    /// Calls `read` with the cluster state, or with `None` if there is none yet. No command can be
    /// applied meanwhile, so `read` must be quick.
    pub fn with_log<T>(&self, read: impl FnOnce(Option<&ClusterState>) -> T) -> T {
        self.0.with_log(read)
    }

    /// Keeps this manager from starting elections until [`Self::resume_elections`].
    ///
    /// A starting node receives no heartbeats until its control server runs. If the start is slow,
    /// the manager would otherwise depose a healthy leader.
    pub fn suspend_elections(&self) {
        self.0.log.allow_elections(false);
    }

    /// Gives the leader time to reach this manager, and then allows elections again.
    pub async fn resume_elections(self) {
        tokio::time::sleep(self.0.context.setup.timing.election.0).await;
        self.0.log.allow_elections(true);
    }

    /// Returns the index of the services in `log`.
    pub fn service_index(&self, log: &ClusterState) -> ServiceIndex {
        self.0.service_index(log)
    }

    /// Returns a copy of the whole replicated state, for a backup.
    pub fn state(&self) -> LogState {
        self.0.context.reader.with(LogState::clone)
    }

    /// Subscribes to changes of the cluster state. The value is the revision, or 0 before the
    /// cluster is initialized.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.context.reader.changes()
    }

    /// Returns the current leader's node ID and control address, if a leader is known.
    pub fn leader(&self) -> Option<(NodeId, SocketAddr)> {
        self.0.leader()
    }

    pub fn is_leader(&self) -> bool {
        self.0.log.leadership().is_leader
    }

    /// Returns whether this manager sees a quorum: either it is the leader and reaches a majority,
    /// or it is a follower in contact with the leader. With etcd, it must be up to date with etcd.
    pub fn has_quorum(&self) -> bool {
        self.0.log.leadership().has_quorum
    }

    /// Returns the index of the last Raft log entry that this manager has applied.
    pub fn last_applied(&self) -> Option<u64> {
        let metrics = self.0.raft()?.raft.metrics();
        let metrics = metrics.borrow();
        Some(metrics.last_applied?.index)
    }

    /// Returns the fatal error that stopped openraft, or `None` while it is running.
    pub fn fatal_error(&self) -> Option<String> {
        let metrics = self.0.raft()?.raft.metrics();
        // A panic in openraft's task closes the channel without publishing an error.
        let has_ended = metrics.has_changed().is_err();
        let published = metrics.borrow().running_state.clone().err();
        let error = published.or(has_ended.then_some(openraft::error::Fatal::Panicked))?;
        Some(error.to_string())
    }

    /// Records a key rotation digest that `node` reported directly to this manager. `node` may be
    /// the local node.
    pub fn record_digest(&self, node: NodeId, digest: RotationDigest) {
        self.0.with_log(|log| {
            if let Some(log) = log {
                self.0.digests.record(log, node, digest, true);
            }
        });
    }

    /// Returns this manager's view of the Raft group, for display to the operator.
    pub fn status(&self) -> RaftStatus {
        let mut status = self.0.log.status();
        if let Some(message) = self.with_log(|log| log?.outdated_message()) {
            let code = ProblemCode::MANAGER_STATE_OUTDATED;
            status.findings.push(Finding::new(code, message));
        }
        if status.is_leader {
            status.findings.extend(self.0.clocks.findings());
            status.findings.extend(self.0.rejoin_finding());
        }
        status
    }

    /// Returns the log in etcd, or `None` if this manager uses Raft.
    pub fn etcd(&self) -> Option<&EtcdLog> {
        self.0.etcd()
    }

    /// Returns whether this manager runs on the store that `row` names.
    pub fn uses_store(&self, row: &StoreRow) -> bool {
        match self.etcd() {
            Some(log) => log.row() == row,
            None => row.etcd.is_none(),
        }
    }

    /// Returns the progress of key rotation: which nodes have staged the new epoch, and which lag
    /// and why. The result is complete only on the leader, which receives all digests.
    pub fn rotation_status(&self) -> Option<ClusterRotationStatus> {
        let clock = self.0.now()?;
        let alive = self.0.context.setup.liveness.alive();
        self.0.with_log(|log| {
            let log = log?;
            Some(self.0.digests.with_digests(log, |digests| {
                ClusterRotationStatus::new(&ScheduleInput {
                    epochs: log.epochs(),
                    now: log.now(clock),
                    live: &leader::live_peers(log, alive.as_ref(), self.0.context.setup.index),
                    digests,
                })
            }))
        })
    }

    /// Stops the background tasks and the log, which closes the store. The other managers are not
    /// notified, and detect the shutdown by timeout.
    pub async fn shutdown(&self) {
        let mut tasks = std::mem::take(&mut *self.0.tasks.lock());
        tasks.shutdown().await;
        self.0.log.shutdown().await;
        self.0.context.connections.close().await;
    }
}

impl Inner {
    fn raft(&self) -> Option<&RaftLog> {
        match &self.backend {
            Backend::Raft(log) => Some(log),
            Backend::Etcd(_) => None,
        }
    }

    fn etcd(&self) -> Option<&EtcdLog> {
        match &self.backend {
            Backend::Etcd(log) => Some(log),
            Backend::Raft(_) => None,
        }
    }

    fn with_log<T>(&self, read: impl FnOnce(Option<&ClusterState>) -> T) -> T {
        self.context.with_log(read)
    }

    fn is_established_leader(&self) -> bool {
        self.log.leadership().is_established
    }

    fn leader(&self) -> Option<(NodeId, SocketAddr)> {
        let address = self.log.address_of(self.log.leadership().leader?)?;
        Some((address.node, address.control))
    }

    fn other_leader(&self) -> Option<(NodeId, SocketAddr)> {
        (self.leader()).filter(|(node, _)| *node != self.context.setup.node)
    }

    fn service_index(&self, log: &ClusterState) -> ServiceIndex {
        let mut index = self.services.lock();
        index.update(log.rows());
        index.clone()
    }
}
