//! Compares the leader's clock with those of the other managers, so that timestamps from a wrong
//! clock do not enter the Raft log.

use std::time::Duration;

use futures_util::future::join_all;
use overlay_cluster::{
    identity::certificate::CLOCK_TOLERANCE,
    log::clocks::{ClockAgreement, compare},
    replicated::{command::Command, state::ClusterState},
};
use overlay_control::raft::{RaftRequest, RaftResponse};
use overlay_primitives::{
    diagnostic::{Finding, ProblemCode, Subject},
    time::Timestamp,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{
    Inner,
    address::{self, raft_id},
};
use crate::store::Proposal;

/// How long the result of a clock comparison is reused before the clocks are compared again.
const COMPARISON_TTL: Duration = Duration::from_secs(60);
/// How far a command may advance the cluster state's time before a clock comparison is required.
const MAX_UNCHECKED_LEAP: Duration = Duration::from_secs(10 * 60);
/// How long to wait for another manager to report its time.
const CLOCK_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Holds the result of the latest clock comparison between the managers.
#[derive(Debug, Default)]
pub(super) struct ClockSkewMonitor(Mutex<ClockComparison>);

#[derive(Debug, Default)]
struct ClockComparison {
    /// When the comparison ran, on the monotonic clock and on this host's wall clock.
    at: Option<(Instant, Timestamp)>,
    agreement: ClockAgreement,
    /// One finding for each manager whose clock disagrees with the majority.
    findings: Vec<Finding>,
}

impl ClockComparison {
    /// Returns whether the comparison still applies at the wall-clock time `now`. It does not if
    /// this host's clock has been stepped since.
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
    /// Returns the clock skew findings to show to the operator.
    pub(super) fn findings(&self) -> Vec<Finding> {
        self.0.lock().findings.clone()
    }
}

impl Inner {
    /// Returns the current time from this host's clock, or the majority's time if most managers
    /// agree that this clock is wrong.
    pub(super) fn now(&self) -> Option<Timestamp> {
        let now = self.context.setup.clock.now()?;
        let comparison = self.clocks.0.lock();
        Some(match (comparison.agreement, comparison.at) {
            (ClockAgreement::Skewed(then), Some((at, _))) if comparison.is_valid(now) => {
                then.saturating_add(at.elapsed())
            }
            _ => now,
        })
    }

    /// Queries the other voters' clocks and records whether they agree with this host's. Does
    /// nothing if the last comparison is still fresh.
    pub(super) async fn compare_clocks(&self) {
        let now = self.context.setup.clock.now();
        if now.is_none_or(|now| self.clocks.0.lock().is_fresh(now)) {
            return;
        }
        let voters = self.log.members();
        let targets = self.with_log(|log| {
            let members = log.map(|log| log.member_list().managers());
            let known = members.into_iter().flatten();
            known
                .map(|(_, member)| raft_id(member.index))
                .filter(|manager| {
                    *manager != raft_id(self.context.setup.index) && voters.contains(manager)
                })
                .collect::<Vec<_>>()
        });
        let responses = targets.into_iter().map(|manager| async move {
            let request = RaftRequest::Clock {
                head: self
                    .context
                    .connections
                    .header(address::peer_index(manager)?),
            };
            let call =
                self.context
                    .connections
                    .call(manager, self.log.address_of(manager), request);
            match timeout(CLOCK_QUERY_TIMEOUT, call).await {
                Ok(Ok(RaftResponse::Clock(time))) => Some((manager, time)),
                _ => None,
            }
        });
        let responses: Vec<_> = join_all(responses).await.into_iter().flatten().collect();
        let Some(own) = self.context.setup.clock.now() else {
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
            .chain([(raft_id(self.context.setup.index), own)]);
        let is_off =
            |time: Timestamp| correct.filter(|correct| time.abs_diff(*correct) > CLOCK_TOLERANCE);
        let findings = all.filter_map(|(manager, time)| {
            let correct = is_off(time)?;
            let name = self.context.manager_name(manager);
            let text = format_args!(
                "the clock of manager {name} shows {time}, but most managers report {correct}"
            );
            Some(
                Finding::new(ProblemCode::MANAGER_CLOCK_SKEW, text)
                    .with_subjects([Subject::node(&name)]),
            )
        });
        *self.clocks.0.lock() = ClockComparison {
            at: Some((Instant::now(), own)),
            agreement,
            findings: findings.collect(),
        };
    }

    /// Returns the timestamp with which to propose `command`.
    ///
    /// After a long cluster downtime, the cluster state rejects commands because of the time jump.
    /// If a majority of the managers' clocks agree, this function first commits `ConfirmTime`.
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
            && self.clocks.0.lock().agreement != ClockAgreement::NoMajority
        {
            let _guard = self.write_gate.read().await;
            let command = Command::ConfirmTime;
            let confirm = self.append(Proposal { at: now, command });
            // If this fails, the caller's command is rejected with an error that explains the time
            // jump.
            if confirm.await.is_ok() {
                tracing::info!(
                    "the Raft log had no new entries since {log}; the managers agree that the \
                     current time is {now}"
                );
            }
        }
        Some(now)
    }
}
