//! Shares the node's state machine between all features of a running node.
//!
//! Lock order: lock the state machine first. The locks of [`NodeState`], the [`ActionQueues`] and
//! the [`Reporter`] may be acquired while it is held, but never in the opposite order.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use overlay_cluster::{
    id::NodeId,
    replicated::{history::EpochStatementError, shared_secrets::SharedSecrets, view::ClusterView},
};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_diagnostics::finding;
use overlay_ebpf::abi::PeerIndex;
use overlay_endpoint::attach::reservation::Reservation;
use overlay_gossip::anti_entropy::SyncError;
use overlay_key_rotation::{SaUsage, SlotKey};
use overlay_node::{NodeAction, NodeMachine};
use overlay_primitives::{diagnostic::Message, time::Instant};
use overlay_reconciler::{ApplyOutcome, ReconcilerEvent, checks::DriftEvent};
use overlay_transport::{members::LiveMembers, random::KernelRng};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::{action_queues::ActionQueues, clock::MonotonicClock};
use crate::{
    cluster::upstream::Upstream,
    gossip::calls::PeerCall,
    status::{
        events::{self, NodeEventKind},
        reporter::Reporter,
    },
};

/// Serializes access to the state machine, dispatches its actions, and publishes its cluster view.
pub(super) struct SharedMachine {
    machine: Mutex<NodeMachine>,
    state: Mutex<NodeState>,
    pub clock: MonotonicClock,
    queues: Arc<ActionQueues>,
    reporter: Arc<Reporter>,
    upstream: Arc<Upstream>,
    /// The members that TLS accepts. They are updated with each new view.
    members: Arc<LiveMembers>,
    view: watch::Sender<Arc<ClusterView>>,
    outcome: watch::Sender<Arc<ApplyOutcome>>,
    /// Notified when the state machine's next timer deadline may have changed. Only one task may
    /// wait for this.
    pub deadline_changed: Notify,
}

/// Runtime state that is derived from the state machine's actions and their results.
#[derive(Default)]
pub(super) struct NodeState {
    /// Whether the node is leaving the cluster. Alarms and the eviction event are then suppressed.
    pub is_leaving: bool,
    /// The peers whose anti-entropy exchange was dropped from the call queue before it started.
    dropped_syncs: BTreeSet<NodeId>,
    /// The number of the latest [`NodeAction::Apply`] that the state machine emitted.
    pub desired_attempt: u64,
    pub usage: BTreeMap<(PeerIndex, SlotKey), SaUsage>,
    pub eviction_reason: Option<Message>,
}

impl SharedMachine {
    /// `view` must be the view with which the state machine was created.
    pub fn new(
        machine: NodeMachine,
        view: Arc<ClusterView>,
        clock: MonotonicClock,
        queues: Arc<ActionQueues>,
        reporter: Arc<Reporter>,
        upstream: Arc<Upstream>,
        members: Arc<LiveMembers>,
    ) -> Self {
        Self {
            machine: Mutex::new(machine),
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

    /// Passes the locked state machine to a read-only closure. No actions are dispatched.
    pub fn read<T>(&self, read: impl FnOnce(&NodeMachine) -> T) -> T {
        read(&self.machine.lock())
    }

    /// Calls `work` with the locked state machine, then publishes any new view and dispatches the
    /// resulting actions.
    ///
    /// The lock is held during dispatch to keep the actions in order. Dispatching never blocks.
    pub fn update<T>(
        &self,
        work: impl FnOnce(&mut NodeMachine, Instant, &mut KernelRng) -> T,
    ) -> T {
        let mut machine = self.machine.lock();
        let result = work(&mut machine, self.clock.now(), &mut KernelRng::default());
        let known = self.view.borrow().version;
        if machine.view().version != known {
            self.publish_view(machine.view());
        }
        for action in machine.take_actions() {
            self.execute(action);
        }
        drop(machine);
        self.deadline_changed.notify_one();
        result
    }

    pub(super) fn execute(&self, action: NodeAction) {
        match action {
            NodeAction::Send { to, bytes } => self.queues.outbox.send_datagram(to, bytes),
            NodeAction::SendProbe(probe) if probe.from_temporary_port => {
                self.queues.pending().probes.push(probe);
                self.queues.probes_queued.notify_one();
            }
            NodeAction::SendProbe(probe) => self.queues.outbox.send_probe(&probe),
            NodeAction::LookUp { name, is_manager } => self.queues.lookups.push(name, is_manager),
            NodeAction::Routes(routes) => {
                self.queues.outbox.set_relayed_routes(&routes);
                let dialer = &self.upstream.client().dialer;
                if *dialer.routes() == routes {
                    return;
                }
                dialer.set_routes(routes.clone());
                self.queues.pending().routes = Some(routes);
                self.queues.routes_changed.notify_one();
            }
            NodeAction::Reconnect { peer, is_manager } => {
                tracing::debug!(%peer, "replacing the control connections to a peer");
                self.queues.calls.end_backoff(peer);
                self.queues.calls.reconnect(peer);
                if is_manager {
                    self.upstream.reconnect();
                }
            }
            NodeAction::Sync { peer, address } => {
                if !self.queues.calls.push(peer, address, PeerCall::Sync) {
                    self.record_dropped_sync(peer);
                }
            }
            NodeAction::Acknowledge {
                peer,
                address,
                message,
            } => {
                // The key rotation retransmits a dropped acknowledgement.
                let call = PeerCall::Acknowledge(message);
                self.queues.calls.push(peer, address, call);
            }
            NodeAction::PullView => self.queues.pull_requested.notify_one(),
            NodeAction::PullSecrets(_) => self.queues.secrets_requested.notify_one(),
            NodeAction::ReportDigest(digest) => {
                self.queues.pending().digest = Some(digest);
                self.queues.report_requested.notify_one();
            }
            NodeAction::SaveGeneration(generation) => {
                self.queues.pending().generation = Some(generation);
                self.queues.generation_changed.notify_one();
            }
            NodeAction::Apply {
                attempt,
                data_plane,
            } => {
                self.state.lock().desired_attempt = attempt;
                self.queues.changes.apply(attempt, data_plane);
            }
            NodeAction::Alarm(_) if self.state.lock().is_leaving => {}
            NodeAction::Alarm(alarm) => {
                let alarm = finding::from_alarm(&alarm, &self.view());
                self.reporter.emit(NodeEventKind::Alarm(alarm));
            }
            NodeAction::ReportResume(evidence) => {
                tracing::warn!(
                    "this host may have resumed from a snapshot, because {evidence}; replacing its keys"
                );
            }
            NodeAction::ReportRouter(change) => {
                self.reporter.emit(NodeEventKind::Router(Box::new(change)));
            }
            NodeAction::ReportRejected(rejected) => {
                self.reporter
                    .emit(NodeEventKind::Rejected(finding::from_rejected_endpoint(
                        &rejected,
                        &self.view(),
                    )));
            }
        }
    }

    /// Records that the anti-entropy exchange with `peer` was dropped. The caller holds the state
    /// machine's lock, so [`Self::abort_dropped_syncs`] notifies the state machine later.
    fn record_dropped_sync(&self, peer: NodeId) {
        self.state.lock().dropped_syncs.insert(peer);
        self.deadline_changed.notify_one();
    }

    /// Reports dropped anti-entropy exchanges to the state machine as failed, so that it can
    /// schedule new ones.
    pub(super) fn abort_dropped_syncs(&self) {
        let peers = std::mem::take(&mut self.state.lock().dropped_syncs);
        for peer in peers {
            self.abort_sync(peer);
        }
    }

    /// Processes an anti-entropy request from `peer`, and returns the response.
    pub(super) fn respond_to_sync(
        &self,
        peer: NodeId,
        message: &[u8],
    ) -> Result<Vec<u8>, SyncError> {
        self.queues.calls.end_backoff(peer);
        self.update(|machine, now, rng| machine.respond_to_sync(peer, message, now, rng))
    }

    pub(super) fn abort_sync(&self, peer: NodeId) {
        self.update(|machine, now, rng| machine.finish_sync(peer, None, now, rng));
    }

    /// Handles an outcome, drift report or SA usage report. Runs on the reconciler's thread.
    pub(super) fn on_reconciler_event(&self, event: ReconcilerEvent) {
        match event {
            ReconcilerEvent::Outcome(outcome) => {
                self.update(|machine, now, rng| {
                    machine.handle_applied(outcome.attempt, &outcome.installed_sas, now, rng);
                });
                let before = self.outcome.send_replace(Arc::new(outcome));
                let now = self.outcome();
                for problem in now.problems.difference(&before.problems) {
                    self.reporter.emit(NodeEventKind::Problem(problem.clone()));
                }
                for problem in before.problems.difference(&now.problems) {
                    self.reporter.emit(NodeEventKind::Resolved(problem.clone()));
                }
            }
            // Problems are reported through `ReconcilerEvent::Outcome`, so skip them here.
            ReconcilerEvent::Drift(DriftEvent::Problem(_) | DriftEvent::Resolved(_)) => {}
            ReconcilerEvent::Drift(DriftEvent::Routine(text)) => {
                tracing::debug!("{text}");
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
                self.update(|machine, now, rng| machine.handle_usage(&usage, now, rng));
                self.state.lock().usage = usage;
            }
        }
    }

    /// Returns the number of the reconciler attempt that covers the current desired state.
    pub(super) fn desired_attempt(&self) -> u64 {
        self.state.lock().desired_attempt
    }

    /// Subscribes to the outcomes of the reconciler's attempts. Every change to a local or remote
    /// endpoint leads to a new outcome.
    pub fn outcomes(&self) -> watch::Receiver<Arc<ApplyOutcome>> {
        self.outcome.subscribe()
    }

    /// Returns the outcome of the latest attempt to apply the data plane.
    pub fn outcome(&self) -> Arc<ApplyOutcome> {
        self.outcome.borrow().clone()
    }

    /// Calls `read` with both the state machine and the [`NodeState`] locked.
    pub fn inspect<T>(&self, read: impl FnOnce(&NodeMachine, &NodeState) -> T) -> T {
        let machine = self.machine.lock();
        read(&machine, &self.state.lock())
    }

    /// Records whether the node is leaving the cluster, which suppresses alarms and the eviction event.
    pub fn set_leaving(&self, leaving: bool) {
        self.state.lock().is_leaving = leaving;
    }

    /// Returns whether the managers have reported that this node was removed from the cluster.
    pub fn is_evicted(&self) -> bool {
        self.state.lock().eviction_reason.is_some()
    }

    /// Records that the managers have removed this node. The first call also emits an event and
    /// notifies the state machine, unless the node is leaving.
    pub(super) fn on_eviction(&self, reason: Message) {
        let mut state = self.state.lock();
        let before = state.eviction_reason.replace(reason.clone());
        let is_new = before.is_none() && !state.is_leaving;
        drop(state);
        if is_new {
            self.reporter.emit(NodeEventKind::Evicted { reason });
            self.update(|machine, now, rng| machine.handle_removal(now, rng));
            self.queues.evicted.notify_one();
        }
    }

    /// Calls [`NodeMachine::adopt_shared_epochs`], and publishes the view if it has lost members.
    pub(super) fn adopt_shared_epochs(
        &self,
        member: &NodeId,
        shared: &SharedSecrets,
    ) -> Result<(), EpochStatementError> {
        self.update(|machine, now, rng| {
            let members = machine.view().peers.len();
            let result = machine.adopt_shared_epochs(member, shared, now, rng);
            if machine.view().peers.len() != members {
                self.publish_view(machine.view());
            }
            result
        })
    }

    /// Returns the node's current view of the cluster state, without locking the state machine.
    pub fn view(&self) -> Arc<ClusterView> {
        self.view.borrow().clone()
    }

    /// Subscribes to the node's current cluster view and all later views.
    pub fn subscribe_views(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.subscribe()
    }

    /// Passes a new view to TLS, to [`Upstream`] and to subscribers, and emits events for its
    /// changes.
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

    /// Returns a copy of this node's endpoints.
    pub fn endpoints(&self) -> Vec<LocalEndpoint> {
        self.read(|machine| machine.endpoints().to_vec())
    }

    pub fn reservations(&self) -> Vec<Reservation> {
        self.read(|machine| machine.endpoints().reservations().cloned().collect())
    }

    /// Returns the nodes that gossip reports as up, including this node.
    pub fn live_nodes(&self) -> BTreeSet<NodeId> {
        self.read(|machine| {
            let mut up = machine.gossip().membership().up().clone();
            up.insert(machine.view().node);
            up
        })
    }
}
