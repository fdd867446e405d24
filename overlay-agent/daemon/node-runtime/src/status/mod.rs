//! Collects a snapshot of a running node's status.

pub(crate) mod denials;
pub(crate) mod drops;
pub mod events;
pub mod overview_fanout;
pub(crate) mod reporter;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use overlay_api::{Subject, SubjectKind, status::Problem};
use overlay_cluster::{
    id::NodeId,
    replicated::view::{EpochsView, ViewVersion},
};
use overlay_diagnostics::finding;
use overlay_ebpf::abi::PeerIndex;
use overlay_gossip::engine::GossipCounters;
use overlay_key_rotation::{
    Direction, SlotKey,
    status::{PeerRotationStatus, peers},
};
use overlay_node::NodeMachine;
use overlay_primitives::{
    diagnostic::{Finding, Message, ProblemCode},
    time::Timestamp,
};
use overlay_reconciler::ApplyOutcome;

use super::{NodeRuntime, machine::NodeState};
use crate::{cluster::freshness::managers_in, key_rotation::key_safety};

/// Maximum number of alarms in the status.
const MAX_ALARMS: usize = 64;

/// A snapshot of a node's gossip, key rotation and kernel state, and of its problems.
#[derive(Debug, Clone)]
pub struct RuntimeStatus {
    pub node: NodeId,
    pub name: String,
    pub version: ViewVersion,
    /// The cluster time at `version`.
    pub time: Timestamp,
    pub epochs: EpochsView,
    /// The key rotation status of each peer that shares an encrypted network with this node.
    pub peers: Vec<PeerRotationStatus>,
    pub gossip: GossipStatus,
    pub kernel: KernelStatus,
    pub managers: ManagersStatus,
    /// The reason why the managers removed this node, or `None` if it is still a member.
    pub eviction_reason: Option<Message>,
    /// Conditions that require action by the operator.
    pub alarms: Vec<Finding>,
    /// The endpoints announced by other nodes that this node currently rejects.
    pub rejected: Vec<Finding>,
    /// The node's unresolved problems, except for unreachable managers, which `managers` reports.
    pub problems: BTreeSet<Finding>,
    /// The current problems on the data paths to other nodes.
    pub paths: BTreeSet<Finding>,
}

/// The liveness of the other nodes according to gossip, and the gossip protocol's counters.
#[derive(Debug, Clone)]
pub struct GossipStatus {
    /// The members that are up, excluding this node.
    pub up: BTreeSet<NodeId>,
    /// The members that have failed, and those that have been silent since this node started.
    pub down: BTreeSet<NodeId>,
    /// The nodes that do not respond over UDP, but accept TCP connections at the same address.
    pub tcp_reachable: BTreeSet<NodeId>,
    /// The nodes that do not respond over UDP, and reject this node's certificate over TCP.
    pub rejecting: BTreeSet<NodeId>,
    /// The nodes from which this node is cut off, each with the address of its route.
    pub unreachable: BTreeMap<NodeId, Option<SocketAddr>>,
    /// The number of gossip records that this node stores for all members.
    pub records: usize,
    pub counters: GossipCounters,
    /// The number of outgoing datagrams that were dropped because of a send error or a full queue.
    pub unsent: u64,
    /// The number of received datagrams that the kernel dropped because the socket's buffer was full.
    pub overflowed: u64,
}

/// The reconciler's progress and the objects that it has installed in the kernel.
#[derive(Debug, Clone)]
pub struct KernelStatus {
    /// The number of the latest requested reconciler attempt. It equals `applied` when no change is
    /// pending.
    pub desired: u64,
    pub applied: u64,
    pub local_endpoints: usize,
    pub remote_endpoints: usize,
    /// The number of IPsec SAs that are installed for each peer.
    pub sas: BTreeMap<PeerIndex, usize>,
    pub problems: BTreeSet<Finding>,
}

/// Describes whether this node can reach the managers.
#[derive(Debug, Clone, Default)]
pub struct ManagersStatus {
    /// The time of the last response from a manager.
    pub last_seen: Option<Timestamp>,
    /// The reason why no manager is reachable, or `None` if one is.
    pub error: Option<Message>,
    /// Whether every manager that responds has reported that it has no quorum.
    pub lack_quorum: bool,
    /// Whether a manager with a quorum has responded to the latest poll in time.
    pub has_confirmed_quorum: bool,
    /// Whether `error` is a lockout whose cause is this node's certificate or a clock.
    pub is_locked_out: bool,
}

impl NodeRuntime {
    pub fn status(&self) -> RuntimeStatus {
        let outcome = self.machine.outcome();
        let mut status = self
            .machine
            .inspect(|machine, state| self.build_status(machine, state, &outcome));
        if let Some(lockout) = self.upstream.lockout() {
            status.managers.error = Some(lockout);
            status.managers.is_locked_out = self.upstream.is_lockout_conclusive();
        }
        status
    }

    /// Returns [`GossipStatus::tcp_reachable`] without building the whole status.
    pub fn tcp_reachable_peers(&self) -> BTreeSet<NodeId> {
        // With these problems, the nodes may lack a common gossip key, which would look like a
        // blocked UDP port.
        let is_reported = |code: &ProblemCode| self.reporter.problem_message(code).is_some();
        if ProblemCode::GOSSIP_BLOCKED.causes().any(is_reported) {
            return BTreeSet::new();
        }
        self.peers.reachable_over_tcp()
    }

    /// Describes a removal that the previous agent process saw, until a manager responds.
    fn earlier_removal(&self) -> Option<Message> {
        (self.writer.was_removed && self.views.last_response().is_none())
            .then(|| "a manager reported this before the agent's last start".into())
    }

    fn build_status(
        &self,
        machine: &NodeMachine,
        state: &NodeState,
        outcome: &ApplyOutcome,
    ) -> RuntimeStatus {
        let now = self.machine.clock.now();
        let view = machine.view();
        let mut problems = self.reporter.unresolved();
        let has_confirmed_quorum = self.views.polls.lock().stale_reason(now).is_none();
        let sends = |peer: PeerIndex| {
            let slot = machine.keys().rotation().transmit(peer)?.slot;
            let slot = SlotKey {
                direction: Direction::Out,
                slot,
            };
            Some((peer, *state.usage.get(&(peer, slot))?))
        };
        let usage = machine
            .keys()
            .rotation()
            .peers()
            .filter_map(|(peer, ..)| sends(peer))
            .collect();
        let mut sas: BTreeMap<PeerIndex, usize> = BTreeMap::new();
        for (peer, ..) in &outcome.installed_sas {
            *sas.entry(*peer).or_default() += 1;
        }
        let membership = machine.gossip().membership();
        let peers = peers(machine.keys().rotation(), &usage, now);
        let key_findings = key_safety::findings(machine, &peers, now);
        let alarms = machine
            .keys()
            .rotation()
            .alarms()
            .filter(|_| !state.is_leaving);
        RuntimeStatus {
            node: view.node,
            name: view.own_name(),
            version: view.version,
            time: view.time,
            epochs: view.epochs.clone(),
            peers,
            gossip: GossipStatus {
                up: membership.up().clone(),
                down: (membership.down().chain(self.peers.silent()))
                    .filter(|node| !membership.is_up(*node))
                    .collect(),
                tcp_reachable: self.tcp_reachable_peers(),
                rejecting: self.peers.rejecting(),
                unreachable: (self.peers.unreachable().into_iter())
                    .filter(|node| !machine.reachability().is_out_of_service(node))
                    .map(|node| (node, machine.reachability().gossip_address(&node)))
                    .collect(),
                records: machine.gossip().tracked_objects(),
                counters: machine.gossip().counters(),
                unsent: self.gossip.outbox.unsent(),
                overflowed: self.gossip.outbox.overflowed(),
            },
            kernel: KernelStatus {
                desired: state.desired_attempt,
                applied: outcome.attempt,
                local_endpoints: outcome.local_endpoints,
                remote_endpoints: outcome.remote_endpoints,
                sas,
                problems: outcome.problems.clone(),
            },
            managers: ManagersStatus {
                last_seen: self.views.last_response(),
                has_confirmed_quorum,
                is_locked_out: false,
                lack_quorum: (self.views.polls.lock()).lacks_quorum(managers_in(view).count()),
                error: problems.remove(&ProblemCode::MANAGERS_UNREACHABLE),
            },
            eviction_reason: (state.eviction_reason.clone()).or_else(|| self.earlier_removal()),
            alarms: alarms
                .take(MAX_ALARMS)
                .map(|it| finding::from_alarm(it, view))
                .collect(),
            rejected: machine
                .remote()
                .rejected()
                .map(|it| finding::from_rejected_endpoint(it, view))
                .collect(),
            problems: problems
                .into_iter()
                .map(|(code, text)| Finding::new(code, text))
                .chain(key_findings)
                .collect(),
            paths: self.probing.problems(),
        }
    }

    /// Returns findings if this node cannot run in its assigned role, or if the managers have an
    /// outdated address for it.
    pub fn findings(&self) -> impl Iterator<Item = Finding> {
        let address_problem = self.address_problem.lock().clone();
        let address_problem =
            address_problem.map(|reason| Finding::new(ProblemCode::NODE_ADDRESS_STALE, reason));
        let role = self.manager.problem();
        let role = role.map(|reason| Finding::new(ProblemCode::MANAGER_ROLE_FAILED, reason));
        let evictions = crate::cluster::evidence::findings(&self.view());
        [role, address_problem]
            .into_iter()
            .flatten()
            .chain(evictions)
    }

    /// Returns the problems of requests and senders that keep failing.
    pub fn failing_requests(&self) -> Vec<Problem> {
        let (now, view) = (self.machine.clock.now(), self.view());
        let is_removed = |subject: &Subject| {
            let mut networks = view.networks.values();
            subject.kind == SubjectKind::Network
                && !networks.any(|it| it.name.as_str() == subject.name)
        };
        let mut problems = self.reporter.failures.lock().problems(now);
        problems.retain(|it| !it.subjects.iter().any(is_removed));
        problems
    }

    pub fn set_address_problem(&self, reason: Option<Message>) {
        *self.address_problem.lock() = reason;
    }
}
