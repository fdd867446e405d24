//! Derives the state of the Raft group from openraft's metrics.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use openraft::{RaftMetrics, ServerState};
use overlay_primitives::diagnostic::{Finding, LABELLED_REMEDY, ProblemCode, Subject};
use tokio::time::{Instant, sleep};

use super::RaftLog;
use crate::{
    address::{ManagerAddress, raft_id},
    log::Log as _,
    status::{RaftMemberStatus, RaftStatus, VotingRole},
    voters::{self, VoterState, has_majority},
};

type Metrics = RaftMetrics<u64, openraft::BasicNode>;

/// How long a voter whose agent runs may ignore the leader before it is reported. Gossip detects a
/// stopped agent in less time.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between checks for the responses to a heartbeat.
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl RaftLog {
    pub(super) fn is_leader(&self, metrics: &Metrics) -> bool {
        metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && metrics.current_leader == Some(raft_id(self.context.setup.index))
    }

    /// Returns the address that the Raft membership records for `manager`.
    pub(super) fn raft_address(&self, manager: u64) -> Option<ManagerAddress> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        ManagerAddress::from_raft(membership.get_node(&manager)?).ok()
    }

    pub(super) fn voters(&self) -> BTreeSet<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.voter_ids().collect()
    }

    /// Returns this manager and the managers with which it has recently had contact.
    fn reachable(&self) -> BTreeSet<u64> {
        let window = self.context.setup.timing.unreachable_after();
        self.context.connections.reachable(window)
    }

    /// Collects the input for deciding the next voter change. Returns `None` if there is no cluster
    /// state yet.
    pub(super) fn voter_state(&self) -> Option<VoterState> {
        let managers = self
            .context
            .with_log(|log| log.map(voters::eligible_managers))?;
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.unwrap_or_default();
        // A manager counts as caught up even if a few entries are still in flight.
        let near = |matched: u64| matched + 8 >= last;
        Some(VoterState {
            leader: raft_id(self.context.setup.index),
            managers,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            joint: membership.get_joint_config().len() > 1,
            reachable: self.reachable(),
            caught_up: matched
                .into_iter()
                .filter(|(_, matched)| matched.is_some_and(|it| near(it.index)))
                .map(|(id, _)| id)
                .collect(),
        })
    }

    /// Returns whether this manager sees a quorum. During a membership change, a leader needs a
    /// majority of both the old and the new voters.
    pub(super) fn has_quorum(&self, metrics: &Metrics) -> bool {
        if metrics.running_state.is_err() {
            return false;
        }
        if !self.is_leader(metrics) {
            // Exclude this manager: after a restart, a former leader still reports itself as the
            // current leader.
            return metrics.current_leader.is_some_and(|leader| {
                leader != raft_id(self.context.setup.index) && self.reachable().contains(&leader)
            });
        }
        let reachable = self.reachable();
        let configs = metrics.membership_config.membership().get_joint_config();
        configs
            .iter()
            .all(|voters| has_majority(voters, &reachable))
    }

    /// Sends a heartbeat, and returns whether this manager is the leader after a majority has
    /// responded. openraft's own check would fail if a response took longer than a heartbeat interval.
    pub(super) async fn exchange_heartbeats(&self) -> bool {
        let started = Instant::now();
        if self.raft.trigger().heartbeat().await.is_err() {
            return false;
        }
        while started.elapsed() < self.context.setup.timing.unreachable_after() {
            {
                let responded = self.context.connections.replicating(started.elapsed());
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow();
                let configs = metrics.membership_config.membership().get_joint_config();
                if configs.iter().all(|it| has_majority(it, &responded)) {
                    return self.is_leader(&metrics);
                }
            }
            sleep(HEARTBEAT_POLL_INTERVAL).await;
        }
        false
    }

    /// Reports the managers that do not vote. On the leader, also reports the voters whose agent is
    /// up but does not replicate.
    fn replication_findings(&self, managers: &[RaftMemberStatus], is_leader: bool) -> Vec<Finding> {
        let connections = &self.context.connections;
        let replicating = connections.replicating(STALL_TIMEOUT);
        let is_stalled = |manager: &RaftMemberStatus| {
            is_leader
                && !replicating.contains(&manager.index)
                && self.context.started.elapsed() >= STALL_TIMEOUT
                && (manager.node.zip(self.context.setup.liveness.alive()))
                    .is_some_and(|(node, alive)| alive.contains(&node))
        };
        let findings = managers.iter().filter_map(|manager| {
            let (state, condition) = match manager.voting_role {
                VotingRole::Learner | VotingRole::Pending => (
                    "does not vote, because it has not received the Raft log",
                    "a promotion takes a few seconds; if this lasts, ",
                ),
                VotingRole::Voter if is_stalled(manager) => {
                    ("is running, but does not replicate the Raft log", "")
                }
                VotingRole::Voter | VotingRole::Leaving => return None,
            };
            let name = self.context.manager_name(manager.index);
            let rejection = connections.rejection_reason(manager.index);
            let rejection = rejection.map(|it| format!(" ({it})")).unwrap_or_default();
            let text = format_args!(
                "manager {name} {state}{rejection}{LABELLED_REMEDY}{condition}run `overlay status` \
                 on {name} and follow its remedy, or run `overlay node demote {name}` and promote \
                 another node"
            );
            let finding = Finding::new(ProblemCode::MANAGER_NOT_REPLICATING, text);
            Some(finding.with_subjects([Subject::node(&name)]))
        });
        findings.collect()
    }

    /// Builds the part of an error message that lists the unreachable voters and the quorum size.
    pub(super) fn describe_unreachable(&self) -> String {
        let reachable = self.reachable();
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        // During joint consensus there are two sets of voters. Report the set that lacks a
        // majority.
        let configs = membership.get_joint_config();
        let lacking = configs.iter().find(|it| !has_majority(it, &reachable));
        let voters = lacking.cloned().unwrap_or_else(|| self.voters());
        let unreachable: Vec<String> = voters
            .difference(&reachable)
            .map(|it| match self.context.connections.rejection_reason(*it) {
                Some(reason) => format!("{} ({reason})", self.context.manager_name(*it)),
                None => self.context.manager_name(*it),
            })
            .collect();
        let (needed, all) = (voters.len() / 2 + 1, voters.len());
        if all == 0 {
            return "no leader has sent the Raft log to this new manager".into();
        }
        if unreachable.is_empty() {
            return format!("all {all} managers are reachable");
        }
        format!(
            "{needed} of {all} managers are needed, and this manager cannot reach {}",
            unreachable.join(", ")
        )
    }

    pub(super) fn group_status(&self) -> RaftStatus {
        let metrics = self.raft.metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let learners: BTreeSet<u64> = membership.learner_ids().collect();
        let listed = self
            .context
            .with_log(|log| log.map(voters::eligible_managers))
            .unwrap_or_default();
        let window = self.context.setup.timing.unreachable_after();
        let reachable = match self.is_leader(&metrics) {
            true => self.context.connections.replicating(window),
            false => self.reachable(),
        };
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
                voting_role,
                is_reachable: reachable.contains(&index),
                lag: matched.map(|matched| last.saturating_sub(matched.map_or(0, |it| it.index))),
            }
        });
        let managers: Vec<_> = managers.collect();
        // Do not report a lost quorum right after startup, before the leader has had time to make
        // contact.
        let quorum = self.has_quorum(&metrics)
            || self.context.started.elapsed() < self.context.setup.timing.leader_timeout;
        let failure = metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string);
        let mut findings = Vec::new();
        if let Some(failure) = &failure {
            findings.push(Finding::new(
                ProblemCode::MANAGER_STOPPED,
                format_args!("this manager has stopped ({failure})"),
            ));
        } else if !quorum {
            let text = format_args!(
                "the managers have no quorum: {}. The data plane keeps running, but key rotation \
                 and cluster changes are paused until quorum is restored",
                self.describe_unreachable()
            );
            findings.push(Finding::new(ProblemCode::NO_QUORUM, text));
        } else {
            findings.extend(self.replication_findings(&managers, self.is_leader(&metrics)));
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
            let name = self.context.manager_name(manager);
            let text = format_args!("manager {name} {state} while too few managers are reachable");
            findings.push(
                Finding::new(ProblemCode::MANAGER_VOTE_PENDING, text)
                    .with_subjects([Subject::node(&name)]),
            );
        }
        // With a third manager that does not vote yet, another promotion would not help.
        // With a saved state, the remaining manager takes over.
        if voters.len() == 2
            && listed.len() <= 2
            && self.context.lacks_saved_state.load(Ordering::Relaxed)
        {
            let text =
                format_args!("a cluster with two managers loses quorum when either one is down");
            findings.push(Finding::new(ProblemCode::TWO_MANAGERS, text));
        }
        RaftStatus {
            leader: metrics
                .current_leader
                .and_then(|leader| self.address_of(leader))
                .map(|it| it.node),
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
