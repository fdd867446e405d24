//! Decides when the failures of one kind of request amount to a problem.

use super::ProblemCode;
use crate::time::Instant;

/// A problem with a delay needs at least this many failures.
const MIN_FAILURES: u64 = 3;

/// Failures without a success in between. The [table](super::ProblemKind) has the times for each code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureStreak {
    pub first: Instant,
    pub last: Instant,
    pub count: u64,
}

impl FailureStreak {
    /// Adds a failure at `now` to `earlier`, or starts a new streak if that one has ended.
    pub fn extend(earlier: Option<Self>, code: &ProblemCode, now: Instant) -> Self {
        let earlier = earlier.filter(|it| !it.has_ended(code, now));
        Self {
            first: earlier.map_or(now, |it| it.first),
            last: now,
            count: earlier.map_or(0, |it| it.count) + 1,
        }
    }

    pub fn has_ended(&self, code: &ProblemCode, now: Instant) -> bool {
        now.since(self.last) >= code.kind().retention
    }

    /// Whether the failures have continued for the code's delay, and have not ended.
    pub fn is_problem(&self, code: &ProblemCode, now: Instant) -> bool {
        let delay = code.kind().delay;
        let has_lasted = self.count >= MIN_FAILURES && self.last.since(self.first) >= delay;
        (has_lasted || delay.is_zero()) && !self.has_ended(code, now)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_repeated_and_lasting_failures_are_a_problem() {
        let (code, at) = (&ProblemCode::DNS_FORWARDING_FAILED, |seconds| {
            Instant::from_start(Duration::from_secs(seconds))
        });
        for (failures, now, expected) in [
            (&[0, 5, 10][..], 10, true),
            (&[0, 5, 10], 69, true),
            (&[0, 5, 10], 70, false),
            (&[0, 1, 2, 3, 4], 30, false),
            (&[0, 20], 20, false),
            (&[0, 5, 100], 100, false),
        ] {
            let extend =
                |streak, second: &u64| Some(FailureStreak::extend(streak, code, at(*second)));
            let streak = failures.iter().fold(None, extend).unwrap();
            assert_eq!(
                streak.is_problem(code, at(now)),
                expected,
                "{failures:?} at {now}"
            );
        }
    }
}
