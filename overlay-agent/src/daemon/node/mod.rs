//! A running node of a cluster: [`overlay_core::node`] with sockets, clocks, disks, and the kernel.
//!
//! | part | does |
//! |---|---|
//! | [`start`], [`remembered`] | starts a node, and finds what the agent before left |
//! | [`tasks`] | runs until the node stops: requests to the managers, calls to peers, writes to disk |
//! | [`datagrams`] | sends and receives those of gossip |
//! | [`views`] | follows the managers' log, and shows what is known of the cluster |
//! | [`manager`], [`role`] | the managers' part: its log, and whether the node has one |
//! | [`upstream`] | asks the managers: the one on this host, or any that answers |
//! | [`attaching`], [`leasing`] | attaches endpoints, and gets and returns their addresses |
//! | [`calls`] | queues acknowledgements and anti-entropy messages to peers |
//! | [`node_files`] | keeps on disk what the next start needs |
//! | [`probing`], [`quick_probing`] | probe the data path to each peer |
//! | [`survey`] | asks all nodes about themselves |
//! | [`backends`] | probes and counts the backends of services |
//! | [`events`], [`drops`], [`status`] | report to the operator |
//!
//! [`crate::reconciler`] applies the node's data plane to the kernel.

mod attaching;
mod backends;
mod calls;
pub mod clock;
mod datagrams;
mod drops;
pub mod events;
mod leasing;
mod manager;
mod node_files;
pub mod probing;
mod quick_probing;
mod remembered;
mod role;
mod start;
pub mod status;
pub mod survey;
mod tasks;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
pub mod upstream;
mod views;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicU64},
    time::Duration,
};

use overlay_core::{
    cluster::{
        id::{EpochName, Generation, NodeId},
        identity::node_key::NodeKey,
        log::{command::Command, view::ClusterView},
    },
    diagnostic::{Message, ProblemCode},
    key::rotation::{Digest, SlotKey, Usage},
    node::{Member, MemberAction, member::Contact, unheard::Unheard},
    time::{Instant, Timestamp},
};
use overlay_ebpf::abi::PeerIndex;
use rand::rngs::ThreadRng;
use tokio::{
    net::UdpSocket,
    sync::{Mutex as AsyncMutex, Notify, watch},
    task::JoinSet,
    time::timeout,
};

pub use self::{
    attaching::{AttachError, DetachError, ReleaseError, provisional_name},
    backends::Counted,
    events::{Dropped, NodeEvent, ServiceAction, What},
    manager::{ManagerPart, ManagerStart, ManagerState},
    probing::Pinged,
    start::{NodeSetup, StartError},
    status::RunningStatus,
    survey::Silence,
    upstream::{Upstream, UpstreamError},
};
use self::{
    calls::{Call, Calls},
    clock::Clock,
    events::NodeEvents,
    node_files::NodeFiles,
    probing::Probing,
    quick_probing::QuickProbing,
    survey::Survey,
};
use crate::{
    daemon::members::LiveMembers,
    finding::Finding,
    reconciler::{
        ApplyOutcome, PendingChanges, ReconcilerEvent, ReconcilerThread, checks::DriftEvent,
    },
    state::StateError,
};

/// The name of some events in the log and in the setting `log.level`.
const LOG: &str = "overlay_agent::daemon::node::shared";

/// How long tasks may take to end before they are cancelled.
const END: Duration = Duration::from_secs(10);
/// How many epochs' secrets may be requested at a time: no more epochs are live.
const SECRETS: usize = 8;
/// How many alarms are kept for the operator.
const ALARMS: usize = 64;

/// Why a node could not leave its cluster.
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    #[error("the managers did not confirm this node's request to leave: {0}")]
    Upstream(#[from] UpstreamError),
    #[error(
        "this node left the cluster, but its data plane was not completely removed: {0}; run \
         `overlay dataplane clear`"
    )]
    DataPath(String),
    #[error("this node left the cluster, but some of its state files were not removed: {0}")]
    State(#[from] StateError),
}

/// A running node. It runs until [`Self::stop`].
///
/// The member decides behind a lock that is held briefly; what it wants goes to the other fields, each of which has a limit.
pub struct Node {
    pub key: NodeKey,
    /// The addresses with which the node started.
    pub contact: Contact,
    /// Where it listens, and where an operator wants it to.
    pub listens: (Option<SocketAddr>, Option<SocketAddr>),
    /// Why the managers do not have the address of this host; `None` if they do.
    misplaced: Mutex<Option<Message>>,
    pub manager: Arc<ManagerPart>,
    member: Mutex<Member>,
    state: Mutex<NodeState>,
    clock: Clock,
    socket: UdpSocket,
    files: NodeFiles,
    pub probing: Probing,
    quick: QuickProbing,
    pub survey: Survey,
    pub upstream: Upstream,
    /// The members that TLS admits.
    members: Arc<LiveMembers>,
    calls: Calls,
    pub events: NodeEvents,
    view: watch::Sender<Arc<ClusterView>>,
    outcome: watch::Sender<Arc<ApplyOutcome>>,
    /// Notified when the deadline may have changed.
    changed: Notify,
    /// Held while a task asks for a lease or pulls the view, so that only one does at a time.
    leasing: AsyncMutex<()>,
    pulling: AsyncMutex<()>,
    pull_wanted: Notify,
    secrets_wanted: Notify,
    report_wanted: Notify,
    generation_wanted: Notify,
    send_wanted: Notify,
    /// The number of datagrams that were not sent.
    unsent: AtomicU64,
    /// The data planes for the reconciler's thread.
    changes: Arc<PendingChanges>,
    /// `None` once the node has stopped.
    reconciler: Mutex<Option<ReconcilerThread>>,
    tasks: Mutex<JoinSet<()>>,
    stop: watch::Sender<bool>,
}

#[derive(Default)]
struct NodeState {
    /// Whether the node is leaving the cluster: then nobody wonders that it is no member.
    leaves: bool,
    secrets: BTreeSet<EpochName>,
    report: Option<Digest>,
    generation: Option<Generation>,
    outbox: VecDeque<(SocketAddr, Vec<u8>)>,
    /// The peers whose anti-entropy exchange could not begin.
    unsynced: BTreeSet<NodeId>,
    /// The newest attempt that the member asked for.
    wanted: u64,
    unheard: Unheard,
    /// Counts the lists of endpoints.
    endpoints: u64,
    usage: BTreeMap<(PeerIndex, SlotKey), Usage>,
    alarms: VecDeque<Finding>,
    /// When a manager last answered.
    managers_heard: Option<Timestamp>,
    put_out: Option<Message>,
    problems: BTreeMap<ProblemCode, Message>,
}

/// What goes into the member, and what comes out.
impl Node {
    /// Reads from the member.
    pub fn look<T>(&self, look: impl FnOnce(&Member) -> T) -> T {
        look(&self.member())
    }

    /// Passes the member to `work` and carries out the actions that follow. The lock is held to the
    /// end, so that later actions come later; nothing waits while it is held.
    pub fn with<T>(&self, work: impl FnOnce(&mut Member, Instant, &mut ThreadRng) -> T) -> T {
        let mut member = self.member();
        let done = work(&mut member, self.clock.now(), &mut rand::rng());
        let known = self.view.borrow().version;
        if member.view().version != known {
            self.follow(member.view());
        }
        for action in member.take_actions() {
            self.act(action);
        }
        drop(member);
        self.changed.notify_one();
        done
    }

    fn act(&self, action: MemberAction) {
        match action {
            MemberAction::Send { to, bytes } => self.send(to, bytes),
            MemberAction::Sync { peer, address } => {
                let dropped = self.calls.push(peer, address, Call::Sync);
                if dropped.is_some() {
                    self.unsynced(peer);
                }
            }
            MemberAction::Acknowledge {
                peer,
                address,
                message,
            } => {
                let dropped = self.calls.push(peer, address, Call::Acknowledge(message));
                if dropped == Some(Call::Sync) {
                    self.unsynced(peer);
                }
            }
            MemberAction::PullView => self.pull_wanted.notify_one(),
            MemberAction::PullSecrets(name) => {
                let mut state = self.state();
                state.secrets.insert(name);
                while state.secrets.len() > SECRETS {
                    state.secrets.pop_first();
                }
                self.secrets_wanted.notify_one();
            }
            MemberAction::Report(digest) => {
                self.state().report = Some(digest);
                self.report_wanted.notify_one();
            }
            MemberAction::KeepGeneration(generation) => {
                self.state().generation = Some(generation);
                self.generation_wanted.notify_one();
            }
            MemberAction::Apply {
                attempt,
                data_plane,
            } => {
                self.state().wanted = attempt;
                self.changes.apply(attempt, data_plane);
            }
            MemberAction::Alarm(_) if self.state().leaves => {}
            MemberAction::Alarm(alarm) => {
                let alarm = Finding::of_alarm(&alarm, &self.view());
                let mut state = self.state();
                if state.alarms.len() == ALARMS {
                    state.alarms.pop_front();
                }
                state.alarms.push_back(alarm.clone());
                drop(state);
                self.tell(What::Alarm(alarm));
            }
            MemberAction::Rejected(rejected) => {
                self.tell(What::Rejected(Finding::of_rejected(
                    &rejected,
                    &self.view(),
                )));
            }
        }
    }

    /// Notes that an exchange could not begin. The caller has locked the member, so
    /// [`Self::end_unsynced`] reports it later.
    fn unsynced(&self, peer: NodeId) {
        self.state().unsynced.insert(peer);
        self.changed.notify_one();
    }

    /// Ends the exchanges that could not begin, so that the member can ask for others.
    fn end_unsynced(&self) {
        let peers = std::mem::take(&mut self.state().unsynced);
        for peer in peers {
            self.end_sync(peer);
        }
    }

    fn end_sync(&self, peer: NodeId) {
        self.with(|member, now, rng| member.end_sync(peer, None, now, rng));
    }

    /// Takes an event of the reconciler.
    fn reconciled(&self, event: ReconcilerEvent) {
        match event {
            ReconcilerEvent::Outcome(outcome) => {
                self.with(|member, now, rng| {
                    member.applied(outcome.attempt, &outcome.held, now, rng);
                });
                let before = self.outcome.send_replace(Arc::new(outcome));
                let now = self.outcome.borrow().clone();
                for problem in now.problems.difference(&before.problems) {
                    self.tell(What::Problem(problem.clone()));
                }
                for problem in before.problems.difference(&now.problems) {
                    self.tell(What::Solved(problem.clone()));
                }
            }
            // The outcome contains the problems.
            ReconcilerEvent::Drift(DriftEvent::Problem(_) | DriftEvent::Gone(_)) => {}
            ReconcilerEvent::Drift(DriftEvent::Routine(text)) => {
                tracing::debug!(target: LOG, "{text}");
            }
            ReconcilerEvent::Drift(DriftEvent::Alarm(text)) => self.tell(What::Tampered { text }),
            ReconcilerEvent::Drift(drift @ DriftEvent::Underlay(_)) => self.tell(What::Underlay {
                text: drift.to_string(),
            }),
            ReconcilerEvent::Drift(drift @ DriftEvent::Repaired(_)) => self.tell(What::Repaired {
                text: drift.to_string(),
            }),
            ReconcilerEvent::Usage(usage) => {
                self.with(|member, _, _| {
                    for ((peer, slot), usage) in &usage {
                        member.usage(*peer, *slot, *usage);
                    }
                });
                self.state().usage = usage;
            }
        }
    }

    /// The attempt that includes everything that the member wants at this moment.
    fn wanted(&self) -> u64 {
        self.state().wanted
    }

    /// The outcome of each attempt to apply the data plane. Every change of endpoints, of this node
    /// or of others, ends in one.
    pub fn outcomes(&self) -> watch::Receiver<Arc<ApplyOutcome>> {
        self.outcome.subscribe()
    }

    fn state(&self) -> MutexGuard<'_, NodeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn member(&self) -> MutexGuard<'_, Member> {
        self.member.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What the operator hears.
impl Node {
    /// The time on this host's clock.
    fn time(&self) -> Timestamp {
        let clock = self.upstream.client().tls().now();
        clock.unwrap_or(Timestamp::from_millis(0))
    }

    fn tell(&self, what: What) {
        what.log();
        self.events.add(self.time(), what);
    }

    /// Reports a problem of the agent, or with `None` that it is solved.
    pub fn problem(&self, code: ProblemCode, error: Option<Message>) {
        let before = match &error {
            Some(error) => self.state().problems.insert(code.clone(), error.clone()),
            None => self.state().problems.remove(&code),
        };
        match (before, error) {
            (None, Some(text)) => self.tell(What::Problem(Finding::error(code, text))),
            (Some(text), None) => self.tell(What::Solved(Finding::error(code, text))),
            _ => {}
        }
    }
}

/// How the node ends.
impl Node {
    /// Runs a task until the node stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let (mut stopped, task) = (self.stop.subscribe(), Box::pin(task));
        self.tasks().spawn(async move {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stop| *stop) => {}
                () = task => {}
            }
        });
    }

    async fn stopped(&self) {
        let mut stopped = self.stop.subscribe();
        // The sender is there as long as the node.
        let _stopped = stopped.wait_for(|stop| *stop).await;
    }

    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Leaves the cluster: informs managers and peers, removes every object from the kernel,
    /// removes the membership's files, and stops all but the managers' part.
    pub async fn leave(self: &Arc<Self>) -> Result<(), LeaveError> {
        let node = self.view().node;
        self.state().leaves = true;
        match self.upstream.propose(Command::Leave { node }).await {
            // An earlier attempt has left the cluster already.
            Ok(_) | Err(UpstreamError::Removed(_)) => {}
            Err(error) => {
                self.state().leaves = false;
                return Err(error.into());
            }
        }
        self.with(|member, now, rng| {
            member.leave(now);
            member.removed(now, rng);
        });
        let cleared = self.changes.clear().await;
        self.end().await;
        self.files.forget()?;
        cleared
            .unwrap_or_else(|_| Err("the data plane reconciler has stopped".to_owned()))
            .map_err(LeaveError::DataPath)
    }

    /// Stops the node. The kernel keeps its objects, and traffic goes on.
    pub async fn stop(self: &Arc<Self>) {
        self.end().await;
        self.manager.stop().await;
    }

    async fn end(self: &Arc<Self>) {
        let reconciler = self.reconciler.lock();
        let reconciler = reconciler.unwrap_or_else(PoisonError::into_inner).take();
        let Some(reconciler) = reconciler else {
            return;
        };
        self.with(|member, now, _| member.leave(now));
        self.stop.send_replace(true);
        let mut tasks = std::mem::take(&mut *self.tasks());
        let all_ended = async { while tasks.join_next().await.is_some() {} };
        if timeout(END, all_ended).await.is_err() {
            tracing::warn!("aborting node tasks that did not stop in time");
        }
        tasks.shutdown().await;
        reconciler.stop().await;
        self.keep_now().await;
    }

    fn tasks(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
