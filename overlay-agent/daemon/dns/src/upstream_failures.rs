//! Counts the forwarded queries that an upstream has left unanswered, for the status.

use hickory_proto::op::Query as Question;
use overlay_primitives::{
    diagnostic::{FailureStreak, ProblemCode},
    time::Instant,
};
use parking_lot::Mutex;

const CODE: &ProblemCode = &ProblemCode::DNS_FORWARDING_FAILED;

#[derive(Debug)]
pub struct UpstreamFailures {
    started: tokio::time::Instant,
    streak: Mutex<Option<FailureStreak>>,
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
    /// Any response ends the streak, even an error. A name without a dot does not extend it, because
    /// that is usually a container that has not started yet.
    pub fn record(&self, question: &Question, is_answered: bool) {
        if is_answered {
            self.clear();
        } else if question.name().num_labels() > 1 {
            let mut streak = self.streak.lock();
            *streak = Some(FailureStreak::extend(*streak, CODE, self.now()));
        }
    }

    pub fn clear(&self) {
        *self.streak.lock() = None;
    }

    /// Returns the number of unanswered queries if they amount to a problem.
    pub fn lasting(&self) -> Option<u64> {
        let streak = (*self.streak.lock())?;
        streak.is_problem(CODE, self.now()).then_some(streak.count)
    }

    fn now(&self) -> Instant {
        Instant::from_start(self.started.elapsed())
    }
}
