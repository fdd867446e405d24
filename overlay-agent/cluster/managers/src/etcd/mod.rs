//! A log in an external etcd.
//!
//! Each manager holds the state in memory and stores only a key on disk. Managers do not vote, so
//! any one of them can run the cluster. See [`overlay_cluster::replicated::store`] for the format.

mod fault;
pub(super) mod key_file;
mod peers;
mod read;
mod relocate;
mod run;
mod storage;
mod transfer;
mod witnesses;
mod write;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use overlay_cluster::{
    id::NodeId,
    replicated::{
        command::CommandOutcome,
        store::{EtcdLocation, StoreRow, format::Head, key::StoreKey},
        view::ClusterView,
    },
};
use overlay_control::{
    member::CommandProposalError,
    raft::{RaftRequest, RaftRequestError, RaftResponse},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, mpsc, oneshot, watch},
    task::JoinSet,
    time::{Instant, timeout},
};

pub(super) use self::transfer::copy_state;
pub use self::{
    fault::Fault,
    transfer::{check_target, read_state},
};
use overlay_etcd::EtcdError;
use overlay_primitives::diagnostic::Finding;

use self::{run::Lease, storage::Storage, witnesses::Witnesses, write::Queued};
use super::{
    Context,
    address::{ManagerAddress, raft_id},
    log::{self, Exclusion, Leadership, Log},
    status::{RaftMemberStatus, RaftStatus, VotingRole},
};
use crate::store::{Proposal, StateWriter};

/// How long a fault may last before it is reported and commands fail without waiting. An election
/// in etcd takes less.
const FAULT_GRACE: Duration = Duration::from_secs(4);
/// The interval between polls during [`FAULT_GRACE`], which covers the start of a manager.
const QUICK_POLL: Duration = Duration::from_millis(100);

pub struct EtcdLog {
    context: Arc<Context>,
    /// The row that named this store when the manager started.
    row: StoreRow,
    first_view: Arc<ClusterView>,
    storage: Storage,
    state: StateWriter,
    /// Held during every operation that changes the state or the head.
    replica: AsyncMutex<Replica>,
    health: watch::Sender<Health>,
    witnesses: Mutex<Witnesses>,
    queue: mpsc::UnboundedSender<Queued>,
    tasks: Mutex<JoinSet<()>>,
}

struct Replica {
    /// The contents of the [`key_file`].
    keys: Vec<StoreKey>,
    lease: Option<Lease>,
    abstain_until: Instant,
}

/// The head that the state in memory corresponds to.
struct Current {
    /// The head's value in etcd.
    raw: Vec<u8>,
    head: Head,
    key: StoreKey,
}

#[derive(Default)]
struct Health {
    current: Option<Arc<Current>>,
    /// The time at which this manager was last up to date.
    read_at: Option<Instant>,
    leader: Option<u64>,
    /// The latest fault, and the time since which reads have failed.
    fault: Option<(Fault, Instant)>,
    is_full: bool,
}

impl Health {
    fn is_led_by(&self, manager: u64) -> bool {
        self.leader == Some(manager)
    }

    /// Returns the fault, unless it may still be a short interruption.
    fn lasting_fault(&self) -> Option<Fault> {
        let (fault, since) = self.fault.as_ref()?;
        let is_lasting = matches!(fault, Fault::RolledBack(_)) || since.elapsed() >= FAULT_GRACE;
        is_lasting.then(|| fault.clone())
    }

    fn quota_fault(&self) -> Option<Fault> {
        self.is_full.then_some(Fault::Etcd(EtcdError::NoSpace))
    }
}

impl EtcdLog {
    pub(super) fn start(
        context: Arc<Context>,
        state: StateWriter,
        view: &ClusterView,
        location: &EtcdLocation,
    ) -> Arc<Self> {
        let (queue, queued) = mpsc::unbounded_channel();
        let log = Arc::new(Self {
            row: StoreRow::read(&view.rows),
            first_view: Arc::new(view.clone()),
            storage: Storage::new(location),
            state,
            replica: AsyncMutex::new(Replica {
                keys: key_file::read(&context.setup),
                lease: None,
                abstain_until: Instant::now(),
            }),
            health: watch::Sender::default(),
            witnesses: Mutex::default(),
            queue,
            tasks: Mutex::default(),
            context,
        });
        let mut tasks = log.tasks.lock();
        tasks.spawn(log.clone().poll_versions());
        tasks.spawn(log.clone().poll_alarm());
        tasks.spawn(log.clone().run(queued));
        drop(tasks);
        log
    }

    pub(super) const fn row(&self) -> &StoreRow {
        &self.row
    }

    /// Returns why this manager's state is missing or may be outdated, unless it is current.
    pub fn stale_reason(&self) -> Option<Fault> {
        let health = self.health.borrow();
        let (fault, _) = health.fault.as_ref()?;
        // A manager that is being removed lacks the key, and never learns of its removal from etcd.
        match health.current.is_none() || *fault == Fault::KeyMissing {
            true => Some(fault.clone()),
            false => health.lasting_fault(),
        }
    }

    fn index(&self) -> u64 {
        raft_id(self.context.setup.index)
    }

    fn current(&self) -> Option<Arc<Current>> {
        self.health.borrow().current.clone()
    }

    fn key_holders(&self) -> BTreeSet<u64> {
        (self.current()).map_or_else(BTreeSet::new, |it| it.head.key_holders.clone())
    }

    fn poll_interval(&self) -> Duration {
        let health = self.health.borrow();
        let is_recovering = health.fault.is_some() && health.lasting_fault().is_none();
        match is_recovering || self.context.started.elapsed() < FAULT_GRACE {
            true => QUICK_POLL,
            false => self.context.setup.timing.tick,
        }
    }
}

impl Log for EtcdLog {
    fn leadership(&self) -> Leadership {
        let health = self.health.borrow();
        let is_leader = health.is_led_by(self.index());
        let is_recent = (health.read_at).is_some_and(|at| at.elapsed() <= witnesses::MAX_GAP);
        let fault = health
            .lasting_fault()
            .filter(|it| *it != Fault::Unconfirmed);
        let fault = fault.or_else(|| health.quota_fault().filter(|_| health.leader.is_none()));
        Leadership {
            leader: health.leader,
            is_leader,
            term: 0,
            is_established: is_leader,
            has_quorum: health.fault.is_none() && is_recent,
            refusal: match self.queue.is_closed() {
                true => Some(log::moved_error()),
                false => fault.map(Into::into),
            },
        }
    }

    fn changed(&self) -> BoxFuture<'static, ()> {
        let mut health = self.health.subscribe();
        Box::pin(async move {
            let _ = health.changed().await;
        })
    }

    fn no_leader_error(&self) -> CommandProposalError {
        match self.health.borrow().fault.clone() {
            None | Some((Fault::Unconfirmed, _)) => {
                CommandProposalError::NoLeader("no manager holds the lease in etcd yet".into())
            }
            Some((fault, _)) => fault.into(),
        }
    }

    fn append(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'_, Result<CommandOutcome, CommandProposalError>> {
        Box::pin(async move {
            let (reply, result) = oneshot::channel();
            self.queue
                .send((proposal, reply))
                .map_err(|_| log::moved_error())?;
            let time = self.context.setup.timing.propose_timeout;
            match timeout(time, result).await {
                Ok(Ok(result)) => result,
                Ok(Err(_)) => Err(CommandProposalError::OutcomeUnknown(
                    "the leader has stopped".into(),
                )),
                Err(_) => Err(CommandProposalError::OutcomeUnknown(format!(
                    "waited {time:?} for etcd"
                ))),
            }
        })
    }

    fn purge(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            if !self.leadership().is_leader {
                return Ok(());
            }
            let compacted = self.compact(&mut *self.replica.lock().await).await;
            compacted.map_err(|fault| fault.to_string())
        })
    }

    fn members(&self) -> BTreeSet<u64> {
        self.key_holders()
    }

    fn address_of(&self, manager: u64) -> Option<ManagerAddress> {
        self.managers().remove(&manager)
    }

    fn update_members(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let managers: BTreeSet<u64> = self.managers().into_keys().collect();
            if managers == self.key_holders() {
                return false;
            }
            let changed = self.set_key_holders(|holders| *holders = managers).await;
            if let Err(error) = &changed {
                tracing::debug!(%error, "failed to change the managers that know the store key");
            }
            changed.is_ok()
        })
    }

    fn exclude(&self, manager: u64) -> BoxFuture<'_, Result<Exclusion, CommandProposalError>> {
        Box::pin(async move {
            if manager == self.index() {
                return Ok(Exclusion::MustResign);
            }
            self.set_key_holders(|holders| holders.retain(|it| *it != manager))
                .await?;
            Ok(Exclusion::Done)
        })
    }

    fn resign(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let pause = self.context.setup.timing.leader_timeout;
            self.step_down(pause).await;
            let mut health = self.health.subscribe();
            let _ = timeout(pause, health.wait_for(|it| it.leader.is_some())).await;
        })
    }

    fn handle(
        &self,
        caller: NodeId,
        request: RaftRequest,
    ) -> BoxFuture<'_, Result<RaftResponse, RaftRequestError>> {
        Box::pin(std::future::ready(self.serve(caller, &request)))
    }

    fn status(&self) -> RaftStatus {
        let (leadership, holders, now) = (self.leadership(), self.key_holders(), Instant::now());
        let last = self.current().map_or(0, |it| it.head.last.index);
        let (fault, full) = {
            let health = self.health.borrow();
            (health.lasting_fault(), health.quota_fault())
        };
        let managers = self.managers();
        let members = managers.iter().map(|(index, address)| RaftMemberStatus {
            index: *index,
            node: Some(address.node),
            voting_role: match holders.contains(index) {
                true => VotingRole::Voter,
                false => VotingRole::Pending,
            },
            is_reachable: *index == self.index() || self.witnesses.lock().is_reachable(*index, now),
            lag: None,
        });
        RaftStatus {
            leader: leadership
                .leader
                .and_then(|it| Some(managers.get(&it)?.node)),
            is_leader: leadership.is_leader,
            term: 0,
            quorum: fault.is_none(),
            last_log: last,
            applied: last,
            managers: members.collect(),
            failure: None,
            findings: (fault.into_iter().chain(full))
                .map(|fault| Finding::new(fault.code(), fault))
                .collect(),
        }
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let mut tasks = std::mem::take(&mut *self.tasks.lock());
            tasks.shutdown().await;
            self.step_down(Duration::ZERO).await;
        })
    }
}
