//! Counts the forwarded queries that an upstream has left unanswered, for the status.

use hickory_proto::{op::Query as Question, rr::Name};
use overlay_primitives::{
    diagnostic::{FailureStreak, ProblemCode},
    time::Instant,
};
use parking_lot::Mutex;

const CODE: &ProblemCode = &ProblemCode::DNS_FORWARDING_FAILED;

#[derive(Debug)]
struct Streak {
    failures: FailureStreak,
    /// The last two labels of the first name. `None` once another domain has failed too.
    only_domain: Option<Name>,
}

#[derive(Debug)]
pub struct UpstreamFailures {
    started: tokio::time::Instant,
    streak: Mutex<Option<Streak>>,
}

impl Default for UpstreamFailures {
    fn default() -> Self {
        Self {
            started: tokio::time::Instant::now(),
            streak: Mutex::default(),
        }
    }
}

impl UpstreamFailures {
    /// An answer ends the streak. A name without a dot does not extend it, because that is usually a
    /// container that has not started yet.
    pub fn record(&self, question: &Question, is_answered: bool) {
        if is_answered {
            self.clear();
        } else if question.name().num_labels() != 1 {
            let (now, domain) = (self.now(), question.name().trim_to(2));
            let mut streak = self.streak.lock();
            let earlier = streak.take().filter(|it| !it.failures.has_ended(CODE, now));
            *streak = Some(Streak {
                failures: FailureStreak::extend(earlier.as_ref().map(|it| it.failures), CODE, now),
                only_domain: match earlier {
                    Some(earlier) => earlier.only_domain.filter(|it| *it == domain),
                    None => Some(domain),
                },
            });
        }
    }

    /// Whether a single domain has just failed for the third time, so that a query for another one
    /// must show whether the upstream works.
    pub fn needs_second_opinion(&self) -> bool {
        let streak = self.streak.lock();
        (streak.as_ref()).is_some_and(|it| it.only_domain.is_some() && it.failures.count == 3)
    }

    pub fn clear(&self) {
        *self.streak.lock() = None;
    }

    /// Returns the number of unanswered queries if they amount to a problem. The failure of a single
    /// domain does not, because that domain's own servers may be the cause.
    pub fn lasting(&self) -> Option<u64> {
        let streak = self.streak.lock();
        let failures = streak
            .as_ref()
            .filter(|it| it.only_domain.is_none())?
            .failures;
        failures
            .is_problem(CODE, self.now())
            .then_some(failures.count)
    }

    fn now(&self) -> Instant {
        Instant::from_start(self.started.elapsed())
    }
}
