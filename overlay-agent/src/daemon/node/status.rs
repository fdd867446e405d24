//! The status of a node, for the operator.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::PoisonError,
};

use overlay_core::{
    cluster::{gossip::engine::GossipCounters, id::NodeId},
    diagnostic::{Message, ProblemCode},
    key::rotation::{
        Direction, SlotKey,
        status::{PeerRotationStatus, peers},
    },
    node::NodeMachine,
    probe::cause::PathProblem,
    replicated::view::{EpochsView, ViewVersion},
    time::Timestamp,
};
use overlay_ebpf::abi::PeerIndex;

use super::{NodeRuntime, machine::NodeState};
use crate::{finding::Finding, reconciler::ApplyOutcome};

/// The status of a node at one moment.
#[derive(Debug, Clone)]
pub struct RuntimeStatus {
    pub node: NodeId,
    pub name: String,
    pub version: ViewVersion,
    /// The time of the log in that version.
    pub time: Timestamp,
    pub epochs: EpochsView,
    /// The other nodes with which this one shares an encrypted network.
    pub peers: Vec<PeerRotationStatus>,
    pub gossip: GossipStatus,
    pub kernel: KernelStatus,
    pub managers: ManagersStatus,
    /// Why the managers have removed this node; `None` if it is a member.
    pub eviction_reason: Option<Message>,
    /// The states in which the operator must act.
    pub alarms: Vec<Finding>,
    /// The records of other nodes that are not accepted at the moment.
    pub rejected: Vec<Finding>,
    /// The problems of the agent.
    pub problems: BTreeSet<Finding>,
    /// What is wrong with the data paths to other nodes.
    pub paths: BTreeSet<PathProblem>,
}

/// The status of gossip.
#[derive(Debug, Clone)]
pub struct GossipStatus {
    /// The members that are up, without this one.
    pub up: BTreeSet<NodeId>,
    pub down: BTreeSet<NodeId>,
    /// Those of the nodes that are down that answer over TCP.
    pub tcp_reachable: BTreeSet<NodeId>,
    /// The number of records of all members.
    pub records: usize,
    pub counters: GossipCounters,
    /// The number of datagrams that the socket did not take.
    pub unsent: u64,
    /// The number of received datagrams that the kernel dropped because the socket's buffer was full.
    pub overflowed: u64,
}

/// The status of the kernel's objects.
#[derive(Debug, Clone)]
pub struct KernelStatus {
    /// The attempt that includes all changes, and the attempt that was made last. They are equal
    /// when nothing changes.
    pub desired: u64,
    pub applied: u64,
    pub local_endpoints: usize,
    pub remote_endpoints: usize,
    /// The number of SAs of each peer.
    pub sas: BTreeMap<PeerIndex, usize>,
    pub problems: BTreeSet<Finding>,
}

/// The status of this node's requests to the managers.
#[derive(Debug, Clone, Default)]
pub struct ManagersStatus {
    /// When a manager last answered.
    pub last_seen: Option<Timestamp>,
    /// Why no manager answers; `None` if one does.
    pub error: Option<Message>,
}

impl NodeRuntime {
    pub fn status(&self) -> RuntimeStatus {
        let outcome = self.machine.outcome();
        self.machine
            .inspect(|machine, state| self.build_status(machine, state, &outcome))
    }

    fn build_status(
        &self,
        member: &NodeMachine,
        state: &NodeState,
        outcome: &ApplyOutcome,
    ) -> RuntimeStatus {
        let now = self.machine.clock.now();
        let view = member.view();
        let mut problems = self.reporter.unresolved();
        let sends = |peer: PeerIndex| {
            let slot = member.rotation().transmit(peer)?.slot;
            let slot = SlotKey {
                direction: Direction::Out,
                slot,
            };
            Some((peer, *state.usage.get(&(peer, slot))?))
        };
        let usage = member
            .rotation()
            .peers()
            .filter_map(|(peer, ..)| sends(peer))
            .collect();
        let mut sas: BTreeMap<PeerIndex, usize> = BTreeMap::new();
        for (peer, ..) in &outcome.installed_sas {
            *sas.entry(*peer).or_default() += 1;
        }
        let membership = member.gossip().membership();
        RuntimeStatus {
            node: view.node,
            name: view.own_name(),
            version: view.version,
            time: view.time,
            epochs: view.epochs.clone(),
            peers: peers(member.rotation(), &usage, now),
            gossip: GossipStatus {
                up: membership.up().clone(),
                down: membership.down().collect(),
                tcp_reachable: self.peers.answering(),
                records: member.gossip().tracked_objects(),
                counters: member.gossip().counters(),
                unsent: self.gossip.unsent(),
                overflowed: self.gossip.overflowed(),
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
                error: problems.remove(&ProblemCode::MANAGERS_UNREACHABLE),
            },
            eviction_reason: state.eviction_reason.clone(),
            alarms: state.alarms.iter().cloned().collect(),
            rejected: member
                .rejected_endpoints()
                .map(|it| Finding::from_rejected_endpoint(it, view))
                .collect(),
            problems: problems
                .into_iter()
                .map(|(code, text)| Finding::error(code, text))
                .collect(),
            paths: self.probing.problems(),
        }
    }

    /// Why this node does not do what its role says, or is not where the managers think.
    pub fn findings(&self) -> impl Iterator<Item = Finding> {
        let address_problem = self.address_problem.lock();
        let address_problem = address_problem
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let address_problem =
            address_problem.map(|reason| Finding::error(ProblemCode::NODE_ADDRESS_STALE, reason));
        let role = self.manager.problem();
        let role = role.map(|reason| Finding::error(ProblemCode::MANAGER_ROLE_FAILED, reason));
        [role, address_problem].into_iter().flatten()
    }

    pub fn set_address_problem(&self, reason: Option<Message>) {
        let address_problem = self.address_problem.lock();
        *address_problem.unwrap_or_else(PoisonError::into_inner) = reason;
    }
}
