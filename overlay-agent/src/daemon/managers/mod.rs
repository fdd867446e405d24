//! The managers' part of a node: openraft over the store and the control channel, and the leader's
//! duties.
//!
//! | part | does |
//! |---|---|
//! | [`setup`] | what a manager needs of its node |
//! | [`address`], [`wire`], [`connections`], [`network`] | raft between managers, over TLS |
//! | [`voters`], [`leader`] | decides and carries out the leader's duties: epochs, and who has a vote |
//! | [`clocks`] | compares the clocks of the managers |
//! | [`digests`] | passes the digests of nodes to the leader |
//! | [`propose`], [`serve`] | puts commands in the log, and answers other managers |
//! | [`start`] | starts a first manager, a restarted or promoted one, or one from a backup |
//!
//! A manager's number in raft is its node index, which is never given twice. The voters follow the
//! roster, one change at a time, and a change begins only if a majority of the voters that it
//! leaves answers. A manager that is demoted or removed loses its vote first and its role
//! afterwards.

mod clocks;
mod connections;
mod digests;
mod error;
mod leader;
mod network;
mod propose;
mod serve;
mod setup;
mod start;
pub mod status;
pub mod voters;

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Instant};

use openraft::{Raft, RaftMetrics, ServerState};
use overlay_core::{
    cluster::id::NodeId,
    diagnostic::{LABELLED_REMEDY, ProblemCode, REMEDY, Subject},
    key::rotation::{RotationDigest, schedule::ScheduleInput, status::ClusterRotationStatus},
    replicated::state::{ClusterState, LogState},
};
pub use overlay_protocols::managers::address;
use overlay_protocols::managers::wire;
use tokio::{
    sync::{Mutex, RwLock, watch},
    task::JoinSet,
};

use self::{
    address::{ManagerAddress, raft_id},
    clocks::ClockSkewMonitor,
    connections::RaftConnections,
    digests::DigestStore,
    status::{RaftMemberStatus, RaftStatus, VotingRole},
    voters::{VoterState, has_majority},
};
pub use self::{
    error::RaftManagerError,
    setup::{Clock, HostClock, HostRandom, Liveness, ManagerSetup, RngSource, Timing},
    start::{await_promotion, bootstrap, open, remove_store, restore},
};
use crate::{
    daemon::store::{RaftTypes as Types, StateReader},
    finding::Finding,
};

type Metrics = RaftMetrics<u64, openraft::BasicNode>;

/// A running manager. Clones are the same manager; it runs until [`Self::shutdown`].
#[derive(Clone)]
pub struct RaftManager(Arc<Inner>);

struct Inner {
    setup: ManagerSetup,
    raft: Raft<Types>,
    reader: StateReader,
    connections: Arc<RaftConnections>,
    digests: DigestStore,
    clocks: ClockSkewMonitor,
    started: Instant,
    stop: watch::Sender<bool>,
    tasks: std::sync::Mutex<JoinSet<()>>,
    /// Held while the voters change.
    voter_change_lock: Mutex<()>,
    /// Held while a command is prepared and written that depends on the one before.
    prepare_lock: Mutex<()>,
    /// Held during a batch of evictions. The leader stages no epoch meanwhile.
    eviction_lock: Mutex<()>,
    /// Held to write by all who add to the log, and alone while another manager takes the lead: it stands for election only
    /// after a silence.
    write_gate: RwLock<()>,
}

impl RaftManager {
    /// Passes the state of the log to `read`. No command is applied meanwhile, so `read` must be
    /// quick.
    pub fn with_log<T>(&self, read: impl FnOnce(Option<&ClusterState>) -> T) -> T {
        self.0.with_log(read)
    }

    /// A copy of the whole state, for a backup.
    pub fn state(&self) -> LogState {
        self.0.reader.with(LogState::clone)
    }

    /// Announces changes of the log. The value is the revision, 0 without a cluster.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.reader.changes()
    }

    /// The manager that leads and its control address, if there is one.
    pub fn leader(&self) -> Option<(NodeId, SocketAddr)> {
        self.0.leader()
    }

    pub fn is_leader(&self) -> bool {
        self.0.is_leader(&self.0.raft.metrics().borrow())
    }

    /// Whether the managers can decide, as far as this one knows: it leads a majority, or hears
    /// from the leader.
    pub fn has_quorum(&self) -> bool {
        self.0.has_quorum(&self.0.raft.metrics().borrow())
    }

    /// The index of the last entry that is in force here.
    pub fn last_applied(&self) -> Option<u64> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow();
        Some(metrics.last_applied?.index)
    }

    /// Why this manager has stopped by itself; `None` if it runs.
    pub fn fatal_error(&self) -> Option<String> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow();
        metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string)
    }

    /// Takes a digest that a node has reported to this manager. The node may be this one.
    pub fn record_digest(&self, node: NodeId, digest: RotationDigest) {
        self.0.with_log(|log| {
            if let Some(log) = log {
                self.0.digests.record(log, node, digest, true);
            }
        });
    }

    /// The status of the managers, for the operator.
    pub fn status(&self) -> RaftStatus {
        self.0.status()
    }

    /// The status of the epochs, for the operator: which nodes have staged, which lag, and why.
    /// Only the leader has all digests.
    pub fn rotation_status(&self) -> Option<ClusterRotationStatus> {
        let clock = self.0.now()?;
        let alive = self.0.setup.liveness.alive();
        self.0.with_log(|log| {
            let log = log?;
            Some(self.0.digests.with_digests(log, |digests| {
                ClusterRotationStatus::new(&ScheduleInput {
                    epochs: log.epochs(),
                    now: log.now(clock),
                    live: &leader::live_peers(log, alive.as_ref(), self.0.setup.index),
                    digests,
                })
            }))
        })
    }

    /// Ends all tasks and closes the store. The other managers notice that this one is silent.
    pub async fn shutdown(&self) {
        self.0.stop.send_replace(true);
        let mut tasks = {
            let mut tasks = self.0.tasks.lock().unwrap_or_else(|it| it.into_inner());
            std::mem::take(&mut *tasks)
        };
        tasks.shutdown().await;
        if let Err(error) = self.0.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        self.0.connections.close().await;
    }
}

impl Inner {
    fn with_log<T>(&self, read: impl FnOnce(Option<&ClusterState>) -> T) -> T {
        self.reader.with(|state| read(state.cluster()))
    }

    fn is_leader(&self, metrics: &Metrics) -> bool {
        metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && metrics.current_leader == Some(raft_id(self.setup.index))
    }

    /// Whether this manager leads and has applied everything that earlier leaders decided.
    fn is_established_leader(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        self.is_leader(&metrics)
            && metrics
                .last_applied
                .is_some_and(|id| id.leader_id.term == metrics.current_term)
    }

    fn leader(&self) -> Option<(NodeId, SocketAddr)> {
        let leader = self.raft.metrics().borrow().current_leader?;
        let in_roster = self.with_log(|log| address::lookup_in_member_list(log?, leader));
        let ManagerAddress { node, control } = in_roster.or_else(|| self.raft_address(leader))?;
        Some((node, control))
    }

    /// The address of a manager in raft's membership.
    fn raft_address(&self, manager: u64) -> Option<ManagerAddress> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        ManagerAddress::from_raft(membership.get_node(&manager)?).ok()
    }

    fn voters(&self) -> BTreeSet<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.voter_ids().collect()
    }

    /// The managers as this one sees them; `None` before it has a cluster.
    fn voter_state(&self) -> Option<VoterState> {
        let managers = self.with_log(|log| log.map(voters::eligible_managers))?;
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.unwrap_or_default();
        // A few entries may be on their way.
        let near = |matched: u64| matched + 8 >= last;
        Some(VoterState {
            leader: raft_id(self.setup.index),
            managers,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            joint: membership.get_joint_config().len() > 1,
            reachable: self
                .connections
                .reachable(self.setup.timing.unreachable_after()),
            caught_up: matched
                .into_iter()
                .filter(|(_, matched)| matched.is_some_and(|it| near(it.index)))
                .map(|(id, _)| id)
                .collect(),
        })
    }

    /// Whether another manager has answered lately.
    fn is_reachable(&self, manager: u64) -> bool {
        let window = self.setup.timing.unreachable_after();
        self.connections.reachable(window).contains(&manager)
    }

    /// Whether the managers can decide, as far as this one knows.
    fn has_quorum(&self, metrics: &Metrics) -> bool {
        if metrics.running_state.is_err() {
            return false;
        }
        if !self.is_leader(metrics) {
            // A leader that has just restarted still counts itself as the leader.
            return metrics.current_leader.is_some_and(|leader| {
                leader != raft_id(self.setup.index) && self.is_reachable(leader)
            });
        }
        let reachable = self
            .connections
            .reachable(self.setup.timing.unreachable_after());
        let configs = metrics.membership_config.membership().get_joint_config();
        configs
            .iter()
            .all(|voters| has_majority(voters, &reachable))
    }

    /// The name of a manager.
    fn manager_name(&self, manager: u64) -> String {
        let name = self.with_log(|log| {
            let listed = log?.member_list();
            let (_, member) = listed.iter().find(|(_, it)| raft_id(it.index) == manager)?;
            Some(member.name.to_string())
        });
        name.unwrap_or_else(|| format!("number {manager}"))
    }

    /// The names of the managers that do not answer.
    fn describe_unreachable(&self) -> String {
        let reachable = self
            .connections
            .reachable(self.setup.timing.unreachable_after());
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        // While the voters change there are two sets of them. The one without a majority is the
        // obstacle.
        let configs = membership.get_joint_config();
        let lacking = configs.iter().find(|it| !has_majority(it, &reachable));
        let voters = lacking.cloned().unwrap_or_else(|| self.voters());
        let unreachable: Vec<String> = voters
            .difference(&reachable)
            .map(|it| match self.connections.rejection_reason(*it) {
                Some(reason) => format!("{} ({reason})", self.manager_name(*it)),
                None => self.manager_name(*it),
            })
            .collect();
        let (needed, all) = (voters.len() / 2 + 1, voters.len());
        if unreachable.is_empty() {
            return format!("all {all} managers are reachable");
        }
        format!(
            "{needed} of {all} managers are needed, and this manager cannot reach {}",
            unreachable.join(", ")
        )
    }

    fn status(&self) -> RaftStatus {
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let learners: BTreeSet<u64> = membership.learner_ids().collect();
        let listed = self
            .with_log(|log| log.map(voters::eligible_managers))
            .unwrap_or_default();
        let reachable = self
            .connections
            .reachable(self.setup.timing.unreachable_after());
        let last = metrics.last_log_index.unwrap_or(0);
        let all = voters.iter().chain(&learners).chain(listed.keys());
        let all: BTreeSet<u64> = all.copied().collect();
        let configs = membership.get_joint_config();
        let known = |index: &u64| voters.contains(index) || learners.contains(index);
        let managers = all.into_iter().map(|index| {
            // While the voters change, a manager that is in only one of the two sets has no full
            // vote.
            let votes = configs.iter().all(|voters| voters.contains(&index));
            let voting_role = match (listed.contains_key(&index), votes) {
                (false, _) => VotingRole::Leaving,
                (true, true) => VotingRole::Voter,
                (true, false) if known(&index) => VotingRole::Learner,
                (true, false) => VotingRole::Pending,
            };
            let address = listed.get(&index).copied();
            let address = address.or_else(|| self.raft_address(index));
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&index));
            RaftMemberStatus {
                index,
                node: address.map(|it| it.node),
                name: address.map(|_| self.manager_name(index)),
                control: address.map(|it| it.control),
                voting_role,
                is_reachable: reachable.contains(&index),
                lag: matched.map(|matched| last.saturating_sub(matched.map_or(0, |it| it.index))),
            }
        });
        let managers = managers.collect();
        // One that has just started hears from the leader in a moment.
        let quorum =
            self.has_quorum(&metrics) || self.started.elapsed() < self.setup.timing.leader_timeout;
        let failure = metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string);
        let mut findings = Vec::new();
        if let Some(failure) = &failure {
            findings.push(Finding::error(
                ProblemCode::MANAGER_STOPPED,
                format_args!(
                    "this manager has stopped ({failure}){REMEDY}check this host's disk and \
                     restart the agent"
                ),
            ));
        } else if !quorum {
            let text = format_args!(
                "the managers have no quorum: {}. The data plane keeps running, but key rotation \
                 and cluster changes are paused until quorum is restored{LABELLED_REMEDY}start \
                 the unreachable managers, or fix this host's connection to them; if they are \
                 permanently lost, restore a backup",
                self.describe_unreachable()
            );
            findings.push(Finding::error(ProblemCode::NO_QUORUM, text));
        }
        if self.is_leader(&metrics)
            && let Some(voters::VoterStep::Hold(blocked)) =
                self.voter_state().map(|it| voters::next_voter_step(&it))
        {
            let (manager, state) = match blocked {
                voters::BlockedChange::Promote(manager) => (manager, "cannot become a Raft voter"),
                voters::BlockedChange::TakeOut(manager) => {
                    (manager, "cannot be removed as a Raft voter")
                }
            };
            let name = self.manager_name(manager);
            let text = format!("manager {name} {state} while too few managers are reachable");
            findings.push(
                Finding::error(ProblemCode::MANAGER_VOTE_PENDING, text)
                    .with_subjects([Subject::node(name)]),
            );
        }
        if self.is_leader(&metrics) {
            findings.extend(self.clocks.findings());
        }
        if voters.len() == 2 {
            let text = format_args!(
                "a cluster with two managers loses quorum when either one is down{REMEDY}use one \
                 or three managers"
            );
            findings.push(Finding::error(ProblemCode::TWO_MANAGERS, text));
        }
        RaftStatus {
            leader: self.leader().map(|(node, _)| node),
            is_leader: self.is_leader(&metrics),
            term: metrics.current_term,
            quorum,
            last_log: last,
            applied: metrics.last_applied.map_or(0, |it| it.index),
            managers,
            failure,
            findings,
        }
    }
}
