//! The node's state machine behind its lock, shared by all features of a running node.
//!
//! The lock of the state machine is taken first. The locks of [`NodeState`], the [`ActionQueues`] and the [`Reporter`] may be
//! taken while it is held, never the other way around.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use overlay_core::{
    cluster::{
        gossip::record::{EndpointRecord, RecordBody},
        id::NodeId,
    },
    dataplane::desired::LocalEndpoint,
    diagnostic::Message,
    endpoint::{aliases::ALIAS_VNI, attach::reservation::Reservation},
    key::rotation::{SaUsage, SlotKey},
    node::{NodeAction, NodeMachine},
    replicated::view::ClusterView,
    time::Instant,
};
use overlay_ebpf::abi::{PeerIndex, Vni};
use rand::rngs::ThreadRng;
use tokio::sync::{Notify, watch};

use super::{
    action_queues::ActionQueues,
    calls::PeerCall,
    clock::MonotonicClock,
    events::{self, NodeEventKind},
    reporter::{LOG, Reporter},
    upstream::Upstream,
};
use crate::{
    daemon::members::LiveMembers,
    finding::Finding,
    reconciler::{ApplyOutcome, ReconcilerEvent, checks::DriftEvent},
};

/// How many epochs' secrets may be requested at a time: no more epochs are live.
const MAX_PENDING_SECRETS: usize = 8;
/// How many alarms are kept for the operator.
const MAX_ALARMS: usize = 64;

/// Serializes access to the state machine, dispatches its actions, and publishes its cluster view.
pub(super) struct SharedMachine {
    machine: Mutex<NodeMachine>,
    state: Mutex<NodeState>,
    pub clock: MonotonicClock,
    queues: Arc<ActionQueues>,
    reporter: Arc<Reporter>,
    upstream: Arc<Upstream>,
    /// The members that TLS admits.
    members: Arc<LiveMembers>,
    view: watch::Sender<Arc<ClusterView>>,
    outcome: watch::Sender<Arc<ApplyOutcome>>,
    /// Notified when the deadline may have changed.
    deadline_changed: Notify,
}

/// What the runtime records about the state machine's actions and their results.
#[derive(Default)]
pub(super) struct NodeState {
    /// Whether the node is leaving the cluster: then nobody wonders that it is no member.
    is_leaving: bool,
    /// The peers whose anti-entropy exchange could not begin.
    dropped_syncs: BTreeSet<NodeId>,
    /// The newest attempt that the member asked for.
    pub desired_attempt: u64,
    pub usage: BTreeMap<(PeerIndex, SlotKey), SaUsage>,
    pub alarms: VecDeque<Finding>,
    pub eviction_reason: Option<Message>,
}

impl SharedMachine {
    /// `view` is the view with which `member` was created.
    pub fn new(
        member: NodeMachine,
        view: Arc<ClusterView>,
        clock: MonotonicClock,
        queues: Arc<ActionQueues>,
        reporter: Arc<Reporter>,
        upstream: Arc<Upstream>,
        members: Arc<LiveMembers>,
    ) -> Self {
        Self {
            machine: Mutex::new(member),
            state: Mutex::default(),
            clock,
            queues,
            reporter,
            upstream,
            members,
            view: watch::Sender::new(view),
            outcome: watch::Sender::new(Arc::default()),
            deadline_changed: Notify::new(),
        }
    }

    /// Reads from the member.
    pub fn look<T>(&self, look: impl FnOnce(&NodeMachine) -> T) -> T {
        look(&self.machine())
    }

    /// Passes the member to `work` and carries out the actions that follow. The lock is held to the
    /// end, so that later actions come later; nothing waits while it is held.
    pub fn with<T>(&self, work: impl FnOnce(&mut NodeMachine, Instant, &mut ThreadRng) -> T) -> T {
        let mut member = self.machine();
        let done = work(&mut member, self.clock.now(), &mut rand::rng());
        let known = self.view.borrow().version;
        if member.view().version != known {
            self.publish_view(member.view());
        }
        for action in member.take_actions() {
            self.execute(action);
        }
        drop(member);
        self.deadline_changed.notify_one();
        done
    }

    fn execute(&self, action: NodeAction) {
        match action {
            NodeAction::Send { to, bytes } => self.queues.outbox.send_datagram(to, bytes),
            NodeAction::Sync { peer, address } => {
                let dropped = self.queues.calls.push(peer, address, PeerCall::Sync);
                if dropped.is_some() {
                    self.record_dropped_sync(peer);
                }
            }
            NodeAction::Acknowledge {
                peer,
                address,
                message,
            } => {
                let dropped = self
                    .queues
                    .calls
                    .push(peer, address, PeerCall::Acknowledge(message));
                if dropped == Some(PeerCall::Sync) {
                    self.record_dropped_sync(peer);
                }
            }
            NodeAction::PullView => self.queues.pull_requested.notify_one(),
            NodeAction::PullSecrets(name) => {
                let mut pending = self.queues.pending();
                pending.pending_secrets.insert(name);
                while pending.pending_secrets.len() > MAX_PENDING_SECRETS {
                    pending.pending_secrets.pop_first();
                }
                self.queues.secrets_requested.notify_one();
            }
            NodeAction::ReportDigest(digest) => {
                self.queues.pending().pending_digest = Some(digest);
                self.queues.report_requested.notify_one();
            }
            NodeAction::SaveGeneration(generation) => {
                self.queues.pending().pending_generation = Some(generation);
                self.queues.generation_changed.notify_one();
            }
            NodeAction::Apply {
                attempt,
                data_plane,
            } => {
                self.state().desired_attempt = attempt;
                self.queues.changes.apply(attempt, data_plane);
            }
            NodeAction::Alarm(_) if self.state().is_leaving => {}
            NodeAction::Alarm(alarm) => {
                let alarm = Finding::from_alarm(&alarm, &self.view());
                let mut state = self.state();
                if state.alarms.len() == MAX_ALARMS {
                    state.alarms.pop_front();
                }
                state.alarms.push_back(alarm.clone());
                drop(state);
                self.reporter.emit(NodeEventKind::Alarm(alarm));
            }
            NodeAction::ReportRejected(rejected) => {
                self.reporter
                    .emit(NodeEventKind::Rejected(Finding::from_rejected_endpoint(
                        &rejected,
                        &self.view(),
                    )));
            }
        }
    }

    /// Notes that an exchange could not begin. The caller has locked the member, so
    /// [`Self::abort_dropped_syncs`] reports it later.
    fn record_dropped_sync(&self, peer: NodeId) {
        self.state().dropped_syncs.insert(peer);
        self.deadline_changed.notify_one();
    }

    /// Ends the exchanges that could not begin, so that the member can ask for others.
    pub(super) fn abort_dropped_syncs(&self) {
        let peers = std::mem::take(&mut self.state().dropped_syncs);
        for peer in peers {
            self.abort_sync(peer);
        }
    }

    pub(super) fn abort_sync(&self, peer: NodeId) {
        self.with(|machine, now, rng| machine.finish_sync(peer, None, now, rng));
    }

    /// Takes an event of the reconciler.
    pub(super) fn on_reconciler_event(&self, event: ReconcilerEvent) {
        match event {
            ReconcilerEvent::Outcome(outcome) => {
                self.with(|machine, now, rng| {
                    machine.handle_applied(outcome.attempt, &outcome.installed_sas, now, rng);
                });
                let before = self.outcome.send_replace(Arc::new(outcome));
                let now = self.outcome.borrow().clone();
                for problem in now.problems.difference(&before.problems) {
                    self.reporter.emit(NodeEventKind::Problem(problem.clone()));
                }
                for problem in before.problems.difference(&now.problems) {
                    self.reporter.emit(NodeEventKind::Resolved(problem.clone()));
                }
            }
            // The outcome contains the problems.
            ReconcilerEvent::Drift(DriftEvent::Problem(_) | DriftEvent::Resolved(_)) => {}
            ReconcilerEvent::Drift(DriftEvent::Routine(text)) => {
                tracing::debug!(target: LOG, "{text}");
            }
            ReconcilerEvent::Drift(DriftEvent::Alarm(text)) => {
                self.reporter.emit(NodeEventKind::Tampered { text })
            }
            ReconcilerEvent::Drift(drift @ DriftEvent::Underlay(_)) => {
                self.reporter.emit(NodeEventKind::Underlay {
                    text: drift.to_string(),
                })
            }
            ReconcilerEvent::Drift(drift @ DriftEvent::Repaired(_)) => {
                self.reporter.emit(NodeEventKind::Repaired {
                    text: drift.to_string(),
                })
            }
            ReconcilerEvent::Usage(usage) => {
                self.with(|machine, _, _| {
                    for ((peer, slot), usage) in &usage {
                        machine.handle_usage(*peer, *slot, *usage);
                    }
                });
                self.state().usage = usage;
            }
        }
    }

    /// The attempt that includes everything that the member wants at this moment.
    pub(super) fn desired_attempt(&self) -> u64 {
        self.state().desired_attempt
    }

    /// The outcome of each attempt to apply the data plane. Every change of endpoints, of this node
    /// or of others, ends in one.
    pub fn outcomes(&self) -> watch::Receiver<Arc<ApplyOutcome>> {
        self.outcome.subscribe()
    }

    /// Returns the outcome of the latest attempt to apply the data plane.
    pub fn outcome(&self) -> Arc<ApplyOutcome> {
        self.outcome.borrow().clone()
    }

    /// Completes when the next timer deadline may have changed. Only one task may wait for this.
    pub async fn deadline_changed(&self) {
        self.deadline_changed.notified().await;
    }

    /// Reads the state machine and the state that is kept next to it, with both locks held.
    pub fn inspect<T>(&self, read: impl FnOnce(&NodeMachine, &NodeState) -> T) -> T {
        let member = self.machine();
        read(&member, &self.state())
    }

    /// Records whether the node is leaving the cluster, which suppresses alarms and the eviction event.
    pub fn set_leaving(&self, leaving: bool) {
        self.state().is_leaving = leaving;
    }

    /// Whether the managers have said that this node is no member any more.
    pub fn is_put_out(&self) -> bool {
        self.state().eviction_reason.is_some()
    }

    /// Notes that the managers have removed this node from the cluster.
    pub(super) fn on_eviction(&self, reason: Message) {
        let mut state = self.state();
        let before = state.eviction_reason.replace(reason.clone());
        let is_new = before.is_none() && !state.is_leaving;
        drop(state);
        if is_new {
            self.reporter.emit(NodeEventKind::Evicted { reason });
            self.with(|machine, now, rng| machine.handle_removal(now, rng));
        }
    }

    /// The view of the managers' log that the node has.
    pub fn view(&self) -> Arc<ClusterView> {
        self.view.borrow().clone()
    }

    /// The node's view, and every later one.
    pub fn views(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.subscribe()
    }

    /// Passes a new view to every part that uses it.
    fn publish_view(&self, view: &ClusterView) {
        let before = self.view();
        let view = Arc::new(view.clone());
        self.members.update_from_view(&view);
        self.upstream.update_managers(&view);
        for event in events::view_events(&before, &view) {
            self.reporter.emit(event);
        }
        self.view.send_replace(view);
    }

    /// The endpoints of this node.
    pub fn endpoints(&self) -> Vec<LocalEndpoint> {
        self.look(|member| member.endpoints().to_vec())
    }

    pub fn reservations(&self) -> Vec<Reservation> {
        self.look(|member| member.endpoints().reservations().cloned().collect())
    }

    /// The accepted endpoints of all nodes, this one included, for the name server. An endpoint
    /// that gossip has not announced yet has no name.
    pub fn everybody(&self) -> Vec<(NodeId, EndpointRecord)> {
        self.look(|member| {
            let own = member.view().node;
            let others = member.accepted_endpoints().endpoints();
            let mine = member.gossip().store().records_of(own);
            let mine = mine.filter_map(|signed| match signed.record().content.into_body() {
                Some(RecordBody::Endpoint(endpoint)) if endpoint.vni != ALIAS_VNI => {
                    Some((own, endpoint))
                }
                _ => None,
            });
            mine.chain(others.map(|(node, endpoint)| (*node, endpoint.clone())))
                .collect()
        })
    }

    /// Why the endpoint of this network and host-side device carries nothing; `None` if it does.
    pub fn problem_of(&self, vni: Vni, device: &str) -> Option<Message> {
        let outcome = self.outcome.borrow();
        let refused = outcome.failed_endpoints.get(device);
        refused.or_else(|| outcome.closed.get(&vni)).cloned()
    }

    /// The nodes that are up, this one included, as far as gossip knows.
    pub fn alive(&self) -> BTreeSet<NodeId> {
        self.look(|member| {
            let mut up = member.gossip().membership().up().clone();
            up.insert(member.view().node);
            up
        })
    }

    fn state(&self) -> MutexGuard<'_, NodeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn machine(&self) -> MutexGuard<'_, NodeMachine> {
        self.machine.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
