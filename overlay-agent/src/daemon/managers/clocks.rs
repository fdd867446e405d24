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
const FRESH: Duration = Duration::from_secs(60);
/// How far a command may move the time of the log without a comparison.
const DOUBTFUL: Duration = Duration::from_secs(10 * 60);
/// How long another manager may take to say its time.
const ANSWER: Duration = Duration::from_secs(2);

/// What the last comparison has shown.
#[derive(Debug, Default)]
pub(super) struct Clocks(Mutex<Compared>);

#[derive(Debug, Default)]
struct Compared {
    /// When it was, and the time on this host's clock.
    at: Option<(Instant, Timestamp)>,
    agreement: ClockAgreement,
    /// The managers whose clocks are wrong, with their times.
    notes: Vec<Finding>,
}

impl Compared {
    /// Whether it counts, now that this host's clock says so: not after the clock was set.
    fn holds(&self, now: Timestamp) -> bool {
        self.at.is_some_and(|(at, then)| {
            now.abs_diff(then.saturating_add(at.elapsed())) <= CLOCK_TOLERANCE
        })
    }

    fn is_fresh(&self, now: Timestamp) -> bool {
        self.at.is_some_and(|(at, _)| at.elapsed() < FRESH) && self.holds(now)
    }
}

impl Clocks {
    fn state(&self) -> MutexGuard<'_, Compared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For the operator: whose clocks are wrong.
    pub(super) fn notes(&self) -> Vec<Finding> {
        self.state().notes.clone()
    }
}

impl Inner {
    /// The present time: that of this host's clock, unless most managers agree on another one.
    pub(super) fn now(&self) -> Option<Timestamp> {
        let now = self.setup.clock.now()?;
        let compared = self.clocks.state();
        Some(match (compared.agreement, compared.at) {
            (ClockAgreement::Skewed(then), Some((at, _))) if compared.holds(now) => {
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
        let asked = self.with_log(|log| {
            let members = log.map(|log| log.member_list().managers());
            let known = members.into_iter().flatten();
            known
                .map(|(_, member)| raft_id(member.index))
                .filter(|of| *of != raft_id(self.setup.index) && voters.contains(of))
                .collect::<Vec<_>>()
        });
        let answers = asked.into_iter().map(|of| async move {
            let request = RaftRequest::Clock {
                head: self.links.head(address::peer_index(of)?),
            };
            let asked = self.links.call(of, self.known_address(of), request);
            match timeout(ANSWER, asked).await {
                Ok(Ok(RaftResponse::Clock(time))) => Some((of, time)),
                _ => None,
            }
        });
        let answers: Vec<_> = join_all(answers).await.into_iter().flatten().collect();
        let Some(own) = self.setup.clock.now() else {
            return;
        };
        let others: Vec<_> = answers.iter().map(|(_, time)| *time).collect();
        let agreement = compare(own, &others, voters.len());
        let right = match agreement {
            ClockAgreement::InSync => Some(own),
            ClockAgreement::Skewed(time) => Some(time),
            ClockAgreement::NoMajority => None,
        };
        let all = answers
            .into_iter()
            .chain([(raft_id(self.setup.index), own)]);
        let is_off =
            |time: Timestamp| right.filter(|right| time.abs_diff(*right) > CLOCK_TOLERANCE);
        let notes = all.filter_map(|(of, time)| {
            let right = is_off(time)?;
            let name = self.name(of);
            let text = format_args!(
                "the clock of manager {name} shows {time}, but most managers report \
                 {right}{REMEDY}correct that manager's clock"
            );
            Some(
                Finding::error(ProblemCode::MANAGER_CLOCK_SKEW, text)
                    .with_subjects([Subject::node(&name)]),
            )
        });
        *self.clocks.state() = Compared {
            at: Some((Instant::now(), own)),
            agreement,
            notes: notes.collect(),
        };
    }

    /// The time for a command. If the cluster was switched off for so long that the log refuses
    /// commands, the time is confirmed first, provided that the managers' clocks agree.
    pub(super) async fn time_for(&self, command: &Command) -> Option<Timestamp> {
        let log = self.with_log(|log| log.map(ClusterState::time));
        let now = self.now()?;
        let Some(log) = log.filter(|log| now.since(*log) > DOUBTFUL) else {
            return Some(now);
        };
        self.compare_clocks().await;
        let now = self.now()?;
        let confirms = matches!(command, Command::ConfirmTime | Command::Restore { .. });
        if now.since(log) > ClusterState::MAX_TIME_JUMP
            && !confirms
            && self.clocks.state().agreement != ClockAgreement::NoMajority
        {
            let _together = self.writing.read().await;
            let command = Command::ConfirmTime;
            let confirm = self.raft.client_write(Proposal { at: now, command });
            // If this fails, the log refuses the command and says why.
            if let Ok(Ok(_)) = timeout(self.setup.timing.propose, confirm).await {
                tracing::info!(
                    "the Raft log had no new entries since {log}; the managers agree that the \
                     current time is {now}"
                );
            }
        }
        Some(now)
    }
}
