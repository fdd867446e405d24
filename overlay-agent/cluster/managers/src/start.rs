//! Starts a Raft manager: when a cluster is created, after a restart, after a promotion, or from a
//! backup.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use openraft::{Config, Raft, SnapshotPolicy, storage::RaftLogStorage as _};
use overlay_cluster::{
    identity::Role,
    replicated::{
        command::{Command, Genesis},
        recovery::{RestoreBasis, RestoreCommit},
        state::LogState,
        store::EtcdLocation,
        view::ClusterView,
    },
};
use tokio::{
    sync::{Mutex, RwLock},
    task::JoinSet,
    time::Instant,
};

use super::{
    Backend, ClusterManager, ClusterManagerError, Context, Inner, ManagerSetup, Timing,
    address::{ManagerAddress, raft_id},
    clocks::ClockSkewMonitor,
    digests::DigestStore,
    etcd::EtcdLog,
    log::Log,
    network::RaftClientFactory,
    raft::{ElectionBlockers, RaftLog},
};
use crate::store::{self, LogStore, StateMachine, StateWriter, StoreError};

/// Number of new Raft log entries after which a snapshot is built.
const ENTRIES_PER_SNAPSHOT: u64 = 1000;

/// A follower that lags by more entries than this receives a snapshot instead.
const REPLICATION_LAG_THRESHOLD: u64 = 2000;

/// Maximum size of one chunk when a snapshot is sent to a follower.
const SNAPSHOT_CHUNK_BYTES: u64 = 256 * 1024;

/// Time allowed for sending one snapshot chunk, or for writing the whole snapshot to disk.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for a previous openraft instance to release the store file after its shutdown.
const STORE_LOCK_TIMEOUT: Duration = Duration::from_secs(3);

fn raft_config(timing: &Timing, enable_elect: bool) -> Result<Arc<Config>, ClusterManagerError> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: "overlay".into(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election.0),
        election_timeout_max: millis(timing.election.1),
        install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
        max_payload_entries: 128,
        replication_lag_threshold: REPLICATION_LAG_THRESHOLD,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_PER_SNAPSHOT),
        snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES,
        // Log entries contain secrets, so purge all entries that a snapshot covers.
        max_in_snapshot_log_to_keep: 0,
        enable_elect,
        ..Config::default()
    };
    config
        .validate()
        .map(Arc::new)
        .map_err(|error| ClusterManagerError::Timing(error.to_string()))
}

async fn open_store(setup: &ManagerSetup) -> Result<(LogStore, StateMachine), StoreError> {
    let started = Instant::now();
    loop {
        match store::open(&setup.store, setup.seal.clone()) {
            Err(StoreError::NotADatabase { source, .. })
                if matches!(*source, redb::DatabaseError::DatabaseAlreadyOpen)
                    && started.elapsed() < STORE_LOCK_TIMEOUT =>
            {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            opened => return opened,
        }
    }
}

/// Opens or creates the Raft store, and starts openraft and the background tasks. The store need
/// not contain a cluster.
async fn start(setup: ManagerSetup) -> Result<(ClusterManager, Arc<RaftLog>), ClusterManagerError> {
    let (mut log, machine) = open_store(&setup).await?;
    let state = log.get_log_state().await;
    let state = state.map_err(|error| ClusterManagerError::Raft(error.to_string()))?;
    if state.last_log_id.map(|id| id.index) < setup.min_log_index {
        let path = setup.store.clone();
        return Err(ClusterManagerError::StaleLog { path });
    }
    let resigned = log.end_own_term(raft_id(setup.index)).await;
    resigned.map_err(|error| ClusterManagerError::Raft(error.to_string()))?;
    let database = log.database();
    let is_catching_up = log.resume_catch_up(raft_id(setup.index)).await?;
    let config = raft_config(&setup.timing, !is_catching_up)?;
    let context = Context::new(setup, machine.reader());
    let network = RaftClientFactory(context.connections.clone());
    let raft = Raft::new(raft_id(context.setup.index), config, network, log, machine)
        .await
        .map_err(|error| ClusterManagerError::Raft(error.to_string()))?;
    let log = Arc::new(RaftLog {
        context: context.clone(),
        raft,
        database,
        election_blockers: parking_lot::Mutex::new(ElectionBlockers {
            is_suspended: false,
            is_catching_up,
        }),
    });
    Ok((run(context, log.clone(), Backend::Raft(log.clone())), log))
}

/// Starts a manager whose cluster state is in etcd at `location`, without waiting for etcd. It serves
/// the state `previous` until it has read etcd.
pub fn open_etcd(
    setup: ManagerSetup,
    view: &ClusterView,
    location: &EtcdLocation,
    previous: LogState,
) -> ClusterManager {
    let state = StateWriter::default();
    state.update(|state| *state = previous);
    let context = Context::new(setup, state.reader());
    let log = EtcdLog::start(context.clone(), state, view, location);
    run(context, log.clone(), Backend::Etcd(log))
}

/// Starts the background tasks of a manager on `log`.
fn run(context: Arc<Context>, log: Arc<dyn Log>, backend: Backend) -> ClusterManager {
    let inner = Arc::new(Inner {
        context,
        log,
        backend,
        digests: DigestStore::default(),
        clocks: ClockSkewMonitor::default(),
        tasks: parking_lot::Mutex::new(JoinSet::new()),
        voter_change_lock: Mutex::new(()),
        prepare_lock: Mutex::new(()),
        services: Default::default(),
        eviction_lock: Mutex::new(()),
        write_gate: RwLock::new(()),
        branch: Mutex::new(None),
        evidence_lock: Mutex::new(()),
        awaiting_addresses: Default::default(),
        journal: Default::default(),
    });
    let mut tasks = inner.tasks.lock();
    tasks.spawn(inner.clone().drive_key_rotation());
    tasks.spawn(inner.clone().sync_voters());
    tasks.spawn(inner.clone().clean_up_retained_policies());
    tasks.spawn(inner.clone().maintain_lan_blocks());
    tasks.spawn(inner.clone().forward_digests());
    tasks.spawn(inner.clone().purge_log());
    drop(tasks);
    ClusterManager(inner)
}

impl ClusterManager {
    /// Returns the manager, or shuts it down if `result` is an error.
    async fn or_shutdown(
        self,
        result: Result<(), ClusterManagerError>,
    ) -> Result<Self, ClusterManagerError> {
        if result.is_err() {
            self.shutdown().await;
        }
        result.map(|()| self)
    }
}

/// Creates a cluster whose first manager is this node. Completes an earlier attempt that was
/// interrupted.
pub async fn bootstrap(
    setup: ManagerSetup,
    genesis: Genesis,
) -> Result<ClusterManager, ClusterManagerError> {
    if raft_id(setup.index) != 1 {
        return Err(ClusterManagerError::FirstIndex(setup.index));
    }
    let (manager, log) = start(setup).await?;
    let result = initialize_cluster(&manager.0, &log, genesis).await;
    manager.or_shutdown(result).await
}

async fn initialize_cluster(
    inner: &Inner,
    log: &RaftLog,
    genesis: Genesis,
) -> Result<(), ClusterManagerError> {
    if let Some(cluster) = inner.with_log(|log| log.map(|log| log.id())) {
        let path = inner.context.setup.store.clone();
        return Err(ClusterManagerError::ClusterExists { path, cluster });
    }
    let raft = |error: String| ClusterManagerError::Raft(error);
    let initialized = log.raft.is_initialized().await;
    if initialized.map_err(|error| raft(error.to_string()))? {
        log.elect_if_sole_voter().await?;
    } else {
        // The first manager has no leader to catch up with.
        log.finish_catch_up().await?;
        let own = (
            raft_id(inner.context.setup.index),
            inner.context.setup.address().to_raft(),
        );
        let nodes = std::collections::BTreeMap::from([own]);
        let initialized = log.raft.initialize(nodes).await;
        initialized.map_err(|error| raft(error.to_string()))?;
    }
    wait_for_leadership(inner, log).await?;
    let path = inner.context.setup.store.clone();
    // Check again: after a restart, the Raft log may only have been applied during the election.
    if let Some(cluster) = inner.with_log(|log| log.map(|log| log.id())) {
        return Err(ClusterManagerError::ClusterExists { path, cluster });
    }
    inner
        .write(Command::Initialise(Box::new(genesis)))
        .await
        .map_err(ClusterManagerError::Rejected)?;
    Ok(())
}

async fn wait_for_leadership(inner: &Inner, log: &RaftLog) -> Result<(), ClusterManagerError> {
    let time = inner.context.setup.timing.leader_timeout;
    let mut metrics = log.raft.metrics();
    let led = tokio::time::timeout(time, async {
        loop {
            if inner.is_established_leader() {
                return Ok(());
            }
            let failure = metrics.borrow_and_update().running_state.clone().err();
            if let Some(failure) = failure {
                return Err(ClusterManagerError::Raft(failure.to_string()));
            }
            if metrics.changed().await.is_err() {
                return Err(ClusterManagerError::Raft(
                    "it shut down during startup".into(),
                ));
            }
        }
    });
    let no_leader = || log.no_leader_error();
    led.await
        .unwrap_or_else(|_| Err(ClusterManagerError::Rejected(no_leader())))
}

/// Restarts a manager from its existing Raft store, without waiting for a leader. Fails if the
/// store is missing.
pub async fn open(setup: ManagerSetup) -> Result<ClusterManager, ClusterManagerError> {
    if !exists(&setup.store)? {
        return Err(ClusterManagerError::NoStore {
            path: setup.store.clone(),
        });
    }
    let (manager, log) = start(setup).await?;
    let result = log.elect_if_sole_voter().await;
    manager.or_shutdown(result).await
}

/// Starts the manager of a node that is being promoted. With an empty store, the manager waits for
/// the leader to replicate the Raft log and then to add it as a voter. The node's certificate must
/// already have the manager role.
///
/// An existing store is reused, because the promotion may have started before a restart, or the
/// node may have been a manager earlier.
pub async fn await_promotion(setup: ManagerSetup) -> Result<ClusterManager, ClusterManagerError> {
    Ok(start(setup).await?.0)
}

/// Deletes the Raft store of a former manager, because the store contains secrets. A missing file
/// is not an error.
pub fn remove_store(store: &Path) -> Result<(), ClusterManagerError> {
    match fs::remove_file(store) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            let path = store.to_owned();
            Err(StoreError::Open { path, source }.into())
        }
        _ => Ok(()),
    }
}

pub(super) fn exists(path: &Path) -> Result<bool, ClusterManagerError> {
    path.try_exists().map_err(|source| {
        let path = path.to_owned();
        StoreError::Open { path, source }.into()
    })
}

/// Restores the cluster from `backup` under the next incarnation, with this node as its only
/// manager. The Raft store must be empty.
///
/// The backup's other managers become workers. They delete their stores when they learn of the
/// restore, and can then be promoted again.
pub async fn restore(
    setup: ManagerSetup,
    backup: &LogState,
    basis: RestoreBasis,
) -> Result<ClusterManager, ClusterManagerError> {
    let log = backup.cluster().ok_or(ClusterManagerError::EmptyBackup)?;
    let is_own = |(node, member): (&_, &overlay_cluster::member::ClusterMember)| {
        *node == setup.node && member.index == setup.index
    };
    if !log.member_list().managers().any(is_own) {
        return Err(ClusterManagerError::NotInBackup(setup.index));
    }
    let mut rng = setup.random.rng().map_err(ClusterManagerError::Random)?;
    let commit = RestoreCommit::new(log, setup.node, basis, &mut rng);
    let address: ManagerAddress = setup.address();
    store::restore(
        &setup.store,
        setup.seal.clone(),
        raft_id(setup.index),
        address.to_raft(),
        backup,
    )
    .await?;
    let path = setup.store.clone();
    let result = async {
        let (manager, log) = start(setup).await?;
        let done = commit_restore(&manager.0, &log, commit).await;
        manager.or_shutdown(done).await
    };
    let result = result.await;
    if result.is_err() {
        // Delete the store, so that the manager cannot later run in the backup's old incarnation.
        remove_store(&path)?;
    }
    result
}

/// Starts the only manager of a state that a [takeover](overlay_cluster::replicated::recovery) has
/// prepared. The Raft store must be empty.
pub async fn open_taken_over(
    setup: ManagerSetup,
    state: &LogState,
) -> Result<ClusterManager, ClusterManagerError> {
    let (id, address) = (raft_id(setup.index), setup.address().to_raft());
    store::restore(&setup.store, setup.seal.clone(), id, address, state).await?;
    let (manager, log) = start(setup).await?;
    let lead = async {
        log.elect_if_sole_voter().await?;
        wait_for_leadership(&manager.0, &log).await
    };
    let result = lead.await;
    manager.or_shutdown(result).await
}

async fn commit_restore(
    inner: &Inner,
    log: &RaftLog,
    commit: RestoreCommit,
) -> Result<(), ClusterManagerError> {
    // Block voter changes. Otherwise the leader would replicate the Raft log to the backup's other
    // managers before they are demoted.
    let _changing = inner.voter_change_lock.lock().await;
    log.elect_if_sole_voter().await?;
    wait_for_leadership(inner, log).await?;
    inner.write(commit.command).await?;
    for node in commit.former_managers {
        // A full table of rows must not prevent the restore.
        if let Some(record) = inner.with_log(|log| log?.record_former_manager(&node))
            && let Err(error) = inner.write(record).await
        {
            tracing::warn!(%node, %error, "failed to record a former manager; run `overlay ca rotate` if you evict it");
        }
        let role = Role::Worker;
        inner.write(Command::SetRole { node, role }).await?;
    }
    Ok(())
}
