//! Compares the clock of the leader with those of the other managers, so that a wrong one does not
//! get into the log.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use overlay_core::{
    cluster::{
        identity::certificate::CLOCK_TOLERANCE,
        log::clocks::{ClockAgreement, compare},
    },
    control::raft::{RaftRequest, RaftResponse},
    diagnostic::{ProblemCode, REMEDY, Subject},
    replicated::{command::Command, state::ClusterState},
    time::Timestamp,
};
use tokio::time::{Instant, timeout};

use super::{
    Inner,
    address::{self, raft_id},
};
use crate::{daemon::store::Proposal, finding::Finding};

/// How long a comparison counts.
const COMPARISON_TTL: Duration = Duration::from_secs(60);
/// How far a command may move the time of the log without a comparison.
const MAX_UNCHECKED_LEAP: Duration = Duration::from_secs(10 * 60);
/// How long another manager may take to say its time.
const CLOCK_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// What the last comparison has shown.
#[derive(Debug, Default)]
pub(super) struct ClockSkewMonitor(Mutex<ClockComparison>);

#[derive(Debug, Default)]
struct ClockComparison {
    /// When it was, and the time on this host's clock.
    at: Option<(Instant, Timestamp)>,
    agreement: ClockAgreement,
    /// The managers whose clocks are wrong, with their times.
    findings: Vec<Finding>,
}

impl ClockComparison {
    /// Whether it counts, now that this host's clock says so: not after the clock was set.
    fn is_valid(&self, now: Timestamp) -> bool {
        self.at.is_some_and(|(at, then)| {
            now.abs_diff(then.saturating_add(at.elapsed())) <= CLOCK_TOLERANCE
        })
    }

    fn is_fresh(&self, now: Timestamp) -> bool {
        self.at.is_some_and(|(at, _)| at.elapsed() < COMPARISON_TTL) && self.is_valid(now)
    }
}

impl ClockSkewMonitor {
    fn state(&self) -> MutexGuard<'_, ClockComparison> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For the operator: whose clocks are wrong.
    pub(super) fn findings(&self) -> Vec<Finding> {
        self.state().findings.clone()
    }
}

impl Inner {
    /// The present time: that of this host's clock, unless most managers agree on another one.
    pub(super) fn now(&self) -> Option<Timestamp> {
        let now = self.setup.clock.now()?;
        let comparison = self.clocks.state();
        Some(match (comparison.agreement, comparison.at) {
            (ClockAgreement::Skewed(then), Some((at, _))) if comparison.is_valid(now) => {
                then.saturating_add(at.elapsed())
            }
            _ => now,
        })
    }

    /// Asks the other managers for the time, unless they were asked a moment ago.
    pub(super) async fn compare_clocks(&self) {
        let now = self.setup.clock.now();
        if now.is_none_or(|now| self.clocks.state().is_fresh(now)) {
            return;
        }
        let voters = self.voters();
        let targets = self.with_log(|log| {
            let members = log.map(|log| log.member_list().managers());
            let known = members.into_iter().flatten();
            known
                .map(|(_, member)| raft_id(member.index))
                .filter(|manager| *manager != raft_id(self.setup.index) && voters.contains(manager))
                .collect::<Vec<_>>()
        });
        let responses = targets.into_iter().map(|manager| async move {
            let request = RaftRequest::Clock {
                head: self.connections.head(address::peer_index(manager)?),
            };
            let targets = self
                .connections
                .call(manager, self.raft_address(manager), request);
            match timeout(CLOCK_QUERY_TIMEOUT, targets).await {
                Ok(Ok(RaftResponse::Clock(time))) => Some((manager, time)),
                _ => None,
            }
        });
        let responses: Vec<_> = join_all(responses).await.into_iter().flatten().collect();
        let Some(own) = self.setup.clock.now() else {
            return;
        };
        let others: Vec<_> = responses.iter().map(|(_, time)| *time).collect();
        let agreement = compare(own, &others, voters.len());
        let correct = match agreement {
            ClockAgreement::InSync => Some(own),
            ClockAgreement::Skewed(time) => Some(time),
            ClockAgreement::NoMajority => None,
        };
        let all = responses
            .into_iter()
            .chain([(raft_id(self.setup.index), own)]);
        let is_off =
            |time: Timestamp| correct.filter(|correct| time.abs_diff(*correct) > CLOCK_TOLERANCE);
        let findings = all.filter_map(|(manager, time)| {
            let correct = is_off(time)?;
            let name = self.manager_name(manager);
            let text = format_args!(
                "the clock of manager {name} shows {time}, but most managers report \
                 {correct}{REMEDY}correct that manager's clock"
            );
            Some(
                Finding::error(ProblemCode::MANAGER_CLOCK_SKEW, text)
                    .with_subjects([Subject::node(&name)]),
            )
        });
        *self.clocks.state() = ClockComparison {
            at: Some((Instant::now(), own)),
            agreement,
            findings: findings.collect(),
        };
    }

    /// The time for a command. If the cluster was switched off for so long that the log refuses
    /// commands, the time is confirmed first, provided that the managers' clocks agree.
    pub(super) async fn timestamp_for(&self, command: &Command) -> Option<Timestamp> {
        let log = self.with_log(|log| log.map(ClusterState::time));
        let now = self.now()?;
        let Some(log) = log.filter(|log| now.since(*log) > MAX_UNCHECKED_LEAP) else {
            return Some(now);
        };
        self.compare_clocks().await;
        let now = self.now()?;
        let confirms = matches!(command, Command::ConfirmTime | Command::Restore { .. });
        if now.since(log) > ClusterState::MAX_TIME_JUMP
            && !confirms
            && self.clocks.state().agreement != ClockAgreement::NoMajority
        {
            let _guard = self.write_gate.read().await;
            let command = Command::ConfirmTime;
            let confirm = self.raft.client_write(Proposal { at: now, command });
            // If this fails, the log refuses the command and says why.
            if let Ok(Ok(_)) = timeout(self.setup.timing.propose_timeout, confirm).await {
                tracing::info!(
                    "the Raft log had no new entries since {log}; the managers agree that the \
                     current time is {now}"
                );
            }
        }
        Some(now)
    }
}
