//! The Raft side of a manager node: runs openraft on the Raft store and the control channel, and
//! runs the leader's tasks.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`setup`] | Configuration and dependencies that the node supplies |
//! | [`start`] | Bootstraps, restarts, promotes or restores a manager |
//! | [`address`], [`wire`], [`connections`], [`network`] | Raft transport between managers, over TLS |
//! | [`leader`] | Background tasks, such as key rotation and voter changes |
//! | [`voters`] | Decides the next change of the Raft voters |
//! | [`clocks`] | Detects clock skew between managers |
//! | [`digests`] | Collects the nodes' key rotation digests for the leader |
//! | [`propose`] | Appends commands to the Raft log |
//! | [`serve`] | Handles RPCs from other managers |
//! | [`status`], [`error`] | Status and error types |
//!
//! A manager's Raft ID is its node index, which is never reused. The set of voters tracks the
//! member list, one change at a time. A change starts only if a majority of the resulting voters is
//! reachable. A manager that is demoted or removed loses its vote first and its role afterwards.

mod clocks;
mod connections;
mod digests;
mod error;
mod leader;
mod network;
mod propose;
mod serve;
mod setup;
mod snapshots;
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
    service::index::ServiceIndex,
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

/// Handle to a running Raft manager. Clones share the same manager, which runs until
/// [`Self::shutdown`] is called.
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
    /// Serializes changes to the set of Raft voters.
    voter_change_lock: Mutex<()>,
    /// Serializes the commands that are prepared from the current cluster state, so that each one
    /// sees the effect of the previous one.
    prepare_lock: Mutex<()>,
    /// The services as of the last call to [`Self::service_index`].
    services: std::sync::Mutex<ServiceIndex>,
    /// Held during a batch of evictions. The leader does not start a key rotation meanwhile.
    eviction_lock: Mutex<()>,
    /// Held shared while appending to the Raft log, and exclusively during a leadership transfer.
    /// Writes must pause then, because followers only start an election when the leader sends
    /// nothing.
    write_gate: RwLock<()>,
}

impl RaftManager {
    /// Calls `read` with the cluster state, or with `None` if there is none yet. No command can be
    /// applied meanwhile, so `read` must be quick.
    pub fn with_log<T>(&self, read: impl FnOnce(Option<&ClusterState>) -> T) -> T {
        self.0.with_log(read)
    }

    /// Returns the index of the services in `log`.
    pub fn service_index(&self, log: &ClusterState) -> ServiceIndex {
        self.0.service_index(log)
    }

    /// Returns a copy of the whole replicated state, for a backup.
    pub fn state(&self) -> LogState {
        self.0.reader.with(LogState::clone)
    }

    /// Subscribes to changes of the cluster state. The value is the revision, or 0 before the
    /// cluster is initialized.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.reader.changes()
    }

    /// Returns the current leader's node ID and control address, if a leader is known.
    pub fn leader(&self) -> Option<(NodeId, SocketAddr)> {
        self.0.leader()
    }

    pub fn is_leader(&self) -> bool {
        self.0.is_leader(&self.0.raft.metrics().borrow())
    }

    /// Returns whether this manager sees a quorum: either it is the leader and reaches a majority,
    /// or it is a follower in contact with the leader.
    pub fn has_quorum(&self) -> bool {
        self.0.has_quorum(&self.0.raft.metrics().borrow())
    }

    /// Returns the index of the last Raft log entry that this manager has applied.
    pub fn last_applied(&self) -> Option<u64> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow();
        Some(metrics.last_applied?.index)
    }

    /// Returns the fatal error that stopped openraft, or `None` while it is running.
    pub fn fatal_error(&self) -> Option<String> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow();
        metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string)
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
        self.0.status()
    }

    /// Returns the progress of key rotation: which nodes have staged the new epoch, and which lag
    /// and why. The result is complete only on the leader, which receives all digests.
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

    /// Stops the background tasks and openraft, which closes the store. The other managers are not
    /// notified, and detect the shutdown by timeout.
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
    fn service_index(&self, log: &ClusterState) -> ServiceIndex {
        let mut index = (self.services.lock()).unwrap_or_else(std::sync::PoisonError::into_inner);
        index.update(log.rows());
        index.clone()
    }

    fn with_log<T>(&self, read: impl FnOnce(Option<&ClusterState>) -> T) -> T {
        self.reader.with(|state| read(state.cluster()))
    }

    fn is_leader(&self, metrics: &Metrics) -> bool {
        metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && metrics.current_leader == Some(raft_id(self.setup.index))
    }

    /// Returns whether this manager is the leader and has applied an entry of its own term, and
    /// therefore everything that earlier leaders committed.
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
        let in_member_list = self.with_log(|log| address::lookup_in_member_list(log?, leader));
        let ManagerAddress { node, control } =
            in_member_list.or_else(|| self.raft_address(leader))?;
        Some((node, control))
    }

    /// Returns the address that the Raft membership records for `manager`.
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

    /// Collects the input for deciding the next voter change. Returns `None` if there is no cluster
    /// state yet.
    fn voter_state(&self) -> Option<VoterState> {
        let managers = self.with_log(|log| log.map(voters::eligible_managers))?;
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.unwrap_or_default();
        // A manager counts as caught up even if a few entries are still in flight.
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

    /// Returns whether `manager` was seen within [`Timing::unreachable_after`].
    fn is_reachable(&self, manager: u64) -> bool {
        let window = self.setup.timing.unreachable_after();
        self.connections.reachable(window).contains(&manager)
    }

    /// Returns whether this manager sees a quorum. During a membership change, a leader needs a
    /// majority of both the old and the new voters.
    fn has_quorum(&self, metrics: &Metrics) -> bool {
        if metrics.running_state.is_err() {
            return false;
        }
        if !self.is_leader(metrics) {
            // Exclude this manager: after a restart, a former leader still reports itself as the
            // current leader.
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

    /// Returns the node name for a Raft ID, or `number <ID>` if the member list has no such node.
    fn manager_name(&self, manager: u64) -> String {
        let name = self.with_log(|log| {
            let listed = log?.member_list();
            let (_, member) = listed.iter().find(|(_, it)| raft_id(it.index) == manager)?;
            Some(member.name.to_string())
        });
        name.unwrap_or_else(|| format!("number {manager}"))
    }

    /// Builds the part of an error message that lists the unreachable voters and the quorum size.
    fn describe_unreachable(&self) -> String {
        let reachable = self
            .connections
            .reachable(self.setup.timing.unreachable_after());
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        // During joint consensus there are two sets of voters. Report the set that lacks a
        // majority.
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
            // During joint consensus, only a manager that is in both sets counts as a voter.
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
        // Do not report a lost quorum right after startup, before the leader has had time to make
        // contact.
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
