//! The managers' part of a node: openraft over the store and the control channel, and the leader's
//! duties.
//!
//! | part | does |
//! |---|---|
//! | [`setup`] | what a manager needs of its node |
//! | [`address`], [`wire`], [`links`], [`network`] | raft between managers, over TLS |
//! | [`duties`], [`leader`] | decides and carries out the leader's duties: epochs, and who has a vote |
//! | [`clocks`] | compares the clocks of the managers |
//! | [`reports`] | passes the digests of nodes to the leader |
//! | [`propose`], [`serve`] | puts commands in the log, and answers other managers |
//! | [`start`] | starts a first manager, a restarted or promoted one, or one from a backup |
//!
//! A manager's number in raft is its node index, which is never given twice. The voters follow the
//! roster, one change at a time, and a change begins only if a majority of the voters that it
//! leaves answers. A manager that is demoted or removed loses its vote first and its role
//! afterwards.

mod clocks;
pub mod duties;
mod error;
mod leader;
mod links;
mod network;
mod propose;
mod reports;
mod serve;
mod setup;
mod start;
pub mod status;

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
    clocks::Clocks,
    duties::{Voting, has_majority},
    links::Links,
    reports::Reports,
    status::{ManagerPlace, ManagerStatus, RaftStatus},
};
pub use self::{
    error::ManagersError,
    setup::{Clock, HostClock, HostRandom, Liveness, ManagerSetup, Random, Timing},
    start::{await_promotion, forget, found, open, restore},
};
use crate::{
    daemon::store::{RaftTypes as Types, StateReader},
    finding::Finding,
};

type Metrics = RaftMetrics<u64, openraft::BasicNode>;

/// A running manager. Clones are the same manager; it runs until [`Self::shutdown`].
#[derive(Clone)]
pub struct Managers(Arc<Inner>);

struct Inner {
    setup: ManagerSetup,
    raft: Raft<Types>,
    reader: StateReader,
    links: Arc<Links>,
    reports: Reports,
    clocks: Clocks,
    started: Instant,
    stop: watch::Sender<bool>,
    tasks: std::sync::Mutex<JoinSet<()>>,
    /// Held while the voters change.
    changing: Mutex<()>,
    /// Held while a command is prepared and written that depends on the one before.
    preparing: Mutex<()>,
    /// Held during a batch of evictions. The leader stages no epoch meanwhile.
    evicting: Mutex<()>,
    /// Held to write by all who add to the log, and alone while another manager takes the lead: it stands for election only
    /// after a silence.
    writing: RwLock<()>,
}

impl Managers {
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
        self.0.leads(&self.0.raft.metrics().borrow())
    }

    /// Whether the managers can decide, as far as this one knows: it leads a majority, or hears
    /// from the leader.
    pub fn has_quorum(&self) -> bool {
        self.0.has_quorum(&self.0.raft.metrics().borrow())
    }

    /// The index of the last entry that is in force here.
    pub fn applied(&self) -> Option<u64> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow();
        Some(metrics.last_applied?.index)
    }

    /// Why this manager has stopped by itself; `None` if it runs.
    pub fn failure(&self) -> Option<String> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow();
        metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string)
    }

    /// Takes a digest that a node has reported to this manager. The node may be this one.
    pub fn reported(&self, node: NodeId, digest: RotationDigest) {
        self.0.with_log(|log| {
            if let Some(log) = log {
                self.0.reports.take(log, node, digest, true);
            }
        });
    }

    /// The status of the managers, for the operator.
    pub fn status(&self) -> RaftStatus {
        self.0.status()
    }

    /// The status of the epochs, for the operator: which nodes have staged, which lag, and why.
    /// Only the leader has all digests.
    pub fn rotation(&self) -> Option<ClusterRotationStatus> {
        let clock = self.0.now()?;
        let alive = self.0.setup.liveness.alive();
        self.0.with_log(|log| {
            let log = log?;
            Some(self.0.reports.with(log, |digests| {
                ClusterRotationStatus::new(&ScheduleInput {
                    epochs: log.epochs(),
                    now: log.now(clock),
                    live: &leader::live(log, alive.as_ref(), self.0.setup.index),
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
        self.0.links.close().await;
    }
}

impl Inner {
    fn with_log<T>(&self, read: impl FnOnce(Option<&ClusterState>) -> T) -> T {
        self.reader.with(|state| read(state.cluster()))
    }

    fn leads(&self, metrics: &Metrics) -> bool {
        metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && metrics.current_leader == Some(raft_id(self.setup.index))
    }

    /// Whether this manager leads and has applied everything that earlier leaders decided.
    fn leads_for_sure(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        self.leads(&metrics)
            && metrics
                .last_applied
                .is_some_and(|id| id.leader_id.term == metrics.current_term)
    }

    fn leader(&self) -> Option<(NodeId, SocketAddr)> {
        let leader = self.raft.metrics().borrow().current_leader?;
        let in_roster = self.with_log(|log| address::lookup_in_member_list(log?, leader));
        let ManagerAddress { node, control } = in_roster.or_else(|| self.known_address(leader))?;
        Some((node, control))
    }

    /// The address of a manager in raft's membership.
    fn known_address(&self, of: u64) -> Option<ManagerAddress> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        ManagerAddress::from_raft(membership.get_node(&of)?).ok()
    }

    fn voters(&self) -> BTreeSet<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.voter_ids().collect()
    }

    /// The managers as this one sees them; `None` before it has a cluster.
    fn voting(&self) -> Option<Voting> {
        let managers = self.with_log(|log| log.map(duties::managers))?;
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.unwrap_or_default();
        // A few entries may be on their way.
        let near = |matched: u64| matched + 8 >= last;
        Some(Voting {
            own: raft_id(self.setup.index),
            managers,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            joint: membership.get_joint_config().len() > 1,
            answering: self.links.answering(self.setup.timing.silence()),
            caught_up: matched
                .into_iter()
                .filter(|(_, matched)| matched.is_some_and(|it| near(it.index)))
                .map(|(id, _)| id)
                .collect(),
        })
    }

    /// Whether another manager has answered lately.
    fn hears(&self, of: u64) -> bool {
        let silence = self.setup.timing.silence();
        self.links.answering(silence).contains(&of)
    }

    /// Whether the managers can decide, as far as this one knows.
    fn has_quorum(&self, metrics: &Metrics) -> bool {
        if metrics.running_state.is_err() {
            return false;
        }
        if !self.leads(metrics) {
            // A leader that has just restarted still counts itself as the leader.
            return metrics
                .current_leader
                .is_some_and(|leader| leader != raft_id(self.setup.index) && self.hears(leader));
        }
        let answering = self.links.answering(self.setup.timing.silence());
        let configs = metrics.membership_config.membership().get_joint_config();
        configs
            .iter()
            .all(|voters| has_majority(voters, &answering))
    }

    /// The name of a manager.
    fn name(&self, of: u64) -> String {
        let name = self.with_log(|log| {
            let roster = log?.member_list();
            let (_, member) = roster.iter().find(|(_, it)| raft_id(it.index) == of)?;
            Some(member.name.to_string())
        });
        name.unwrap_or_else(|| format!("number {of}"))
    }

    /// The names of the managers that do not answer.
    fn silent(&self) -> String {
        let answering = self.links.answering(self.setup.timing.silence());
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        // While the voters change there are two sets of them. The one without a majority is the
        // obstacle.
        let configs = membership.get_joint_config();
        let lacking = configs.iter().find(|it| !has_majority(it, &answering));
        let voters = lacking.cloned().unwrap_or_else(|| self.voters());
        let silent: Vec<String> = voters
            .difference(&answering)
            .map(|it| match self.links.refusal(*it) {
                Some(why) => format!("{} ({why})", self.name(*it)),
                None => self.name(*it),
            })
            .collect();
        let (needed, all) = (voters.len() / 2 + 1, voters.len());
        if silent.is_empty() {
            return format!("all {all} managers are reachable");
        }
        format!(
            "{needed} of {all} managers are needed, and this manager cannot reach {}",
            silent.join(", ")
        )
    }

    fn status(&self) -> RaftStatus {
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let learners: BTreeSet<u64> = membership.learner_ids().collect();
        let roster = self
            .with_log(|log| log.map(duties::managers))
            .unwrap_or_default();
        let answering = self.links.answering(self.setup.timing.silence());
        let last = metrics.last_log_index.unwrap_or(0);
        let all = voters.iter().chain(&learners).chain(roster.keys());
        let all: BTreeSet<u64> = all.copied().collect();
        let configs = membership.get_joint_config();
        let known = |index: &u64| voters.contains(index) || learners.contains(index);
        let managers = all.into_iter().map(|index| {
            // While the voters change, a manager that is in only one of the two sets has no full
            // vote.
            let votes = configs.iter().all(|voters| voters.contains(&index));
            let place = match (roster.contains_key(&index), votes) {
                (false, _) => ManagerPlace::Leaves,
                (true, true) => ManagerPlace::Voter,
                (true, false) if known(&index) => ManagerPlace::CatchesUp,
                (true, false) => ManagerPlace::Waits,
            };
            let address = roster.get(&index).copied();
            let address = address.or_else(|| self.known_address(index));
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&index));
            ManagerStatus {
                index,
                node: address.map(|it| it.node),
                name: address.map(|_| self.name(index)),
                control: address.map(|it| it.control),
                place,
                answers: answering.contains(&index),
                lag: matched.map(|matched| last.saturating_sub(matched.map_or(0, |it| it.index))),
            }
        });
        let managers = managers.collect();
        // One that has just started hears from the leader in a moment.
        let quorum = self.has_quorum(&metrics) || self.started.elapsed() < self.setup.timing.settle;
        let failure = metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string);
        let mut notes = Vec::new();
        if let Some(failure) = &failure {
            notes.push(Finding::error(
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
                self.silent()
            );
            notes.push(Finding::error(ProblemCode::NO_QUORUM, text));
        }
        if self.leads(&metrics)
            && let Some(duties::VoterStep::Hold(held)) = self.voting().map(|it| duties::voters(&it))
        {
            let (of, state) = match held {
                duties::WaitingChange::Promote(of) => (of, "cannot become a Raft voter"),
                duties::WaitingChange::TakeOut(of) => (of, "cannot be removed as a Raft voter"),
            };
            let name = self.name(of);
            let text = format!("manager {name} {state} while too few managers are reachable");
            notes.push(
                Finding::error(ProblemCode::MANAGER_VOTE_PENDING, text)
                    .with_subjects([Subject::node(name)]),
            );
        }
        if self.leads(&metrics) {
            notes.extend(self.clocks.notes());
        }
        if voters.len() == 2 {
            let text = format_args!(
                "a cluster with two managers loses quorum when either one is down{REMEDY}use one \
                 or three managers"
            );
            notes.push(Finding::error(ProblemCode::TWO_MANAGERS, text));
        }
        RaftStatus {
            leader: self.leader().map(|(node, _)| node),
            leads: self.leads(&metrics),
            term: metrics.current_term,
            quorum,
            last_log: last,
            applied: metrics.last_applied.map_or(0, |it| it.index),
            managers,
            failure,
            notes,
        }
    }
}
