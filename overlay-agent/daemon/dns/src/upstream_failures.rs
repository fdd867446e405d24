//! Decides from the forwarded queries whether an upstream has stopped working, for the status.
//!
//! Failed queries do not prove that, because the servers of the queried domains may be the cause. A
//! background task therefore probes the upstream with a query for the root zone.

use std::time::Duration;

use hickory_proto::op::Query as Question;
use overlay_primitives::{
    diagnostic::{FailureStreak, ProblemCode},
    time::Instant,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;

const CODE: &ProblemCode = &ProblemCode::DNS_FORWARDING_FAILED;
/// Number of failed queries in a row after which the upstream is probed.
const FAILURES_BEFORE_PROBE: u64 = 3;
/// Minimum time between the starts of two probes. It is below the problem's delay, so that a streak
/// has had a probe when it is due.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Answered,
    /// The response is missing, or reports a failure of the server.
    Failed,
}

#[derive(Debug)]
pub struct UpstreamFailures {
    started_at: tokio::time::Instant,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    streak: Option<Streak>,
    probed_at: Option<Instant>,
}

#[derive(Debug)]
struct Streak {
    failures: FailureStreak,
    has_probe_failed: bool,
    /// At most one task. The end of the streak aborts it, so that its result cannot affect a later streak.
    probe: JoinSet<Option<Outcome>>,
}

impl UpstreamFailures {
    pub fn start() -> Self {
        Self {
            started_at: tokio::time::Instant::now(),
            state: Mutex::default(),
        }
    }

    fn now(&self) -> Instant {
        Instant::from_start(self.started_at.elapsed())
    }

    /// Records the outcome of a client's query, and spawns `probe` if a probe is due. The probe must end
    /// in bounded time. It yields `None` if it was cancelled.
    ///
    /// Names without a dot are ignored. They usually belong to containers, which Docker's server resolves
    /// without its upstream. The root is such a name too, so a probe that a forwarding loop sends back
    /// cannot cause another probe.
    pub fn record<F>(&self, question: &Question, outcome: Outcome, probe: impl FnOnce() -> F)
    where
        F: Future<Output = Option<Outcome>> + Send + 'static,
    {
        if question.name().num_labels() < 2 {
            return;
        }
        if outcome == Outcome::Answered {
            return self.clear();
        }
        let now = self.now();
        let State { streak, probed_at } = &mut *self.state_at(now);
        let failures = FailureStreak::extend(streak.as_ref().map(|it| it.failures), CODE, now);
        let streak = streak.get_or_insert_with(|| Streak {
            failures,
            has_probe_failed: false,
            probe: JoinSet::new(),
        });
        streak.failures = failures;
        // The probes continue after one has failed, because a single lost packet can cause that.
        if failures.count >= FAILURES_BEFORE_PROBE
            && streak.probe.is_empty()
            && probed_at.is_none_or(|at| now.since(at) >= PROBE_INTERVAL)
        {
            *probed_at = Some(now);
            streak.probe.spawn(probe());
        }
    }

    pub fn clear(&self) {
        self.state.lock().streak = None;
    }

    /// Returns the number of failed queries if they amount to a problem.
    pub fn lasting(&self) -> Option<u64> {
        let now = self.now();
        let state = self.state_at(now);
        let streak = state.streak.as_ref()?;
        (streak.has_probe_failed && streak.failures.is_problem(CODE, now))
            .then_some(streak.failures.count)
    }

    /// Locks the state, and applies the result of a finished probe and the expiry of the streak.
    fn state_at(&self, now: Instant) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.streak.take_if(|streak| {
            let probed = streak.probe.try_join_next().and_then(|it| it.ok()?);
            streak.has_probe_failed |= probed == Some(Outcome::Failed);
            probed == Some(Outcome::Answered) || streak.failures.has_ended(CODE, now)
        });
        state
    }
}
