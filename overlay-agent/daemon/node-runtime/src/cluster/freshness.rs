//! Determines whether this node's copy of the cluster state may be outdated.
//!
//! [`NodeRuntime::stale_reason`] uses what the node has already observed, and suits a listing.
//! [`NodeRuntime::confirm_state`] asks the other managers, and precedes a decision.

use std::time::Duration;

use overlay_cluster::{
    id::NodeId,
    identity::Role,
    replicated::{state::ClusterState, store::StoreRow, view::ClusterView},
};
use overlay_control::member::{CommandProposalError, MemberRequest};
use overlay_primitives::{diagnostic::ProblemCode, time::Instant};
use overlay_transport::control::request_handler::{LONG_POLL_MARGIN, LONG_POLL_TIMEOUT};
use tokio::time::{sleep, timeout};

use crate::NodeRuntime;

/// Maximum duration of a successful long poll.
const POLL_TIMEOUT: Duration = LONG_POLL_TIMEOUT.saturating_add(LONG_POLL_MARGIN);
/// Delay between two attempts to confirm a manager's state.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a node's copy of the cluster state may be outdated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleReason {
    Removed,
    Reverted,
    NoQuorum,
    StoreUnavailable,
    NoManager,
}

impl StaleReason {
    pub const fn text(self) -> &'static str {
        match self {
            Self::Removed => "this node was removed from the cluster",
            Self::Reverted => "the managers run on an old copy of the cluster state",
            Self::NoQuorum => "this node does not reach a quorum of the managers",
            Self::StoreUnavailable => "this manager cannot read the current state from etcd",
            Self::NoManager => "no manager has confirmed this node's copy of the cluster state",
        }
    }
}

/// The results of a node's latest long polls for its view.
#[derive(Debug, Default)]
pub(crate) struct PollHistory {
    /// The time of the last successful poll, counted from the node's start.
    last_success: Duration,
    has_failed: bool,
    /// The number of responses without a quorum since the last successful poll.
    missing_quorums: usize,
}

impl PollHistory {
    pub fn record_success(&mut self, now: Instant) {
        *self = Self {
            last_success: now.since_start(),
            ..Self::default()
        };
    }

    pub const fn record_failure(&mut self) {
        self.has_failed = true;
    }

    pub const fn record_missing_quorum(&mut self) {
        self.missing_quorums = self.missing_quorums.saturating_add(1);
    }

    /// Whether none of the `managers` has a quorum. Each such response moves the poll to the next one.
    pub fn lacks_quorum(&self, managers: usize) -> bool {
        self.missing_quorums >= managers.max(1)
    }

    pub fn stale_reason(&self, now: Instant) -> Option<StaleReason> {
        if self.missing_quorums > 0 {
            return Some(StaleReason::NoQuorum);
        }
        let is_overdue = now.since_start().saturating_sub(self.last_success) > POLL_TIMEOUT;
        (self.has_failed || is_overdue).then_some(StaleReason::NoManager)
    }
}

pub(crate) fn managers_in(view: &ClusterView) -> impl Iterator<Item = NodeId> {
    let managers = view.peers.iter().filter(|(_, it)| it.role == Role::Manager);
    managers.map(|(node, _)| *node)
}

impl NodeRuntime {
    /// Returns why the state from which this node responds may be outdated, or `None` if it is current.
    pub fn stale_reason(&self) -> Option<StaleReason> {
        if self.is_evicted() {
            return Some(StaleReason::Removed);
        }
        let Some(manager) = self.manager.cluster_manager() else {
            let forked = self.problem_message(&ProblemCode::MANAGER_STATE_OUTDATED);
            let now = self.machine.clock.now();
            let polled = self.views.polls.lock().stale_reason(now);
            return (forked.map(|_| StaleReason::Reverted))
                .or(polled)
                .or_else(|| self.is_majority_down().then_some(StaleReason::NoQuorum));
        };
        if manager.with_log(|log| log.is_some_and(|it| it.outdated().is_some())) {
            return Some(StaleReason::Reverted);
        }
        let is_current = manager.has_quorum() && (manager.is_leader() || !self.is_majority_down());
        (!is_current).then(|| match manager.etcd() {
            Some(_) => StaleReason::StoreUnavailable,
            None => StaleReason::NoQuorum,
        })
    }

    /// Whether the managers vote, and gossip reports half or more of them as down. A leader keeps
    /// its followers after it has lost the majority.
    fn is_majority_down(&self) -> bool {
        let view = self.view();
        let managers = Vec::from_iter(managers_in(&view));
        let down = self.read(|machine| {
            let down = machine.gossip().membership().down();
            down.filter(|it| managers.contains(it)).count()
        });
        down * 2 >= managers.len() && StoreRow::read(&view.rows).etcd.is_none()
    }

    /// Waits until this manager has applied every change that was committed before the call. Repeats
    /// failed attempts for the duration of `patience`, because the managers may be electing a leader.
    /// Does nothing unless a manager runs on this node.
    pub async fn confirm_state(&self, patience: Duration) -> Result<(), CommandProposalError> {
        let started = tokio::time::Instant::now();
        loop {
            let manager = self.manager.cluster_manager();
            if let Some(error) = manager.and_then(|it| it.lasting_failure()) {
                return Err(error);
            }
            match self.confirm_state_once().await {
                Err(_) if started.elapsed() < patience => sleep(RETRY_DELAY).await,
                result => return result,
            }
        }
    }

    async fn confirm_state_once(&self) -> Result<(), CommandProposalError> {
        let Some(manager) = self.manager.cluster_manager() else {
            return Ok(());
        };
        manager.confirm_quorum().await?;
        let is_follower = manager.etcd().is_none() && !manager.is_leader();
        if !is_follower {
            return Ok(());
        }
        let no_leader = |reason: &str| CommandProposalError::NoLeader(reason.to_owned());
        let leader = manager.leader().map(|(node, _)| node);
        let leader = leader.ok_or_else(|| no_leader("an election is in progress"))?;
        let have = manager.with_log(|log| log.map(ClusterState::version));
        let mut revisions = manager.changes();
        // The Raft store stays open while any handle exists.
        drop(manager);
        let (request, limit) = match have {
            // Only the end of a long poll shows whether the leader has a quorum.
            Some(have) if self.is_majority_down() => {
                (MemberRequest::WatchView { have }, POLL_TIMEOUT)
            }
            have => (MemberRequest::PullView { have }, LONG_POLL_MARGIN),
        };
        let update = timeout(limit, self.upstream.request_view_from(leader, &request)).await;
        let Ok(Ok(update)) = update else {
            return Err(no_leader(
                "the last leader does not respond, or has lost its quorum",
            ));
        };
        let committed = update.version().revision;
        let applied = timeout(limit, revisions.wait_for(|it| *it >= committed)).await;
        match applied.is_ok_and(|it| it.is_ok()) {
            true => Ok(()),
            false => Err(no_leader("this manager lags behind the last leader")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn view_is_stale_after_a_failed_or_overdue_poll() {
        let mut polls = PollHistory::default();
        polls.record_success(at(100));
        assert_eq!(polls.stale_reason(at(109)), None);
        assert_eq!(polls.stale_reason(at(110)), Some(StaleReason::NoManager));
        polls.record_failure();
        assert_eq!(polls.stale_reason(at(101)), Some(StaleReason::NoManager));
        polls.record_success(at(102));
        assert_eq!(polls.stale_reason(at(102)), None);
    }

    #[test]
    fn quorum_is_lost_only_after_every_manager_has_reported_that() {
        let mut polls = PollHistory::default();
        for _ in 0..3 {
            assert!(!polls.lacks_quorum(3));
            polls.record_missing_quorum();
            assert_eq!(polls.stale_reason(at(1)), Some(StaleReason::NoQuorum));
        }
        assert!(polls.lacks_quorum(3));
        polls.record_success(at(2));
        assert!(!polls.lacks_quorum(3));
    }
}
