//! Decides when the host's DNS settings are compared with systemd-resolved.

use std::time::Duration;

use tokio::time::Instant;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time between two comparisons while no input changes.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Schedule<T> {
    /// The inputs of the last comparison, and the time of the next one.
    last: Option<(T, Instant)>,
    has_failed: bool,
}

impl<T: PartialEq> Schedule<T> {
    pub(super) fn is_due(&self, inputs: &T, is_opted_in: bool, now: Instant) -> bool {
        self.last.as_ref().is_none_or(|(last, next_at)| {
            last != inputs || (self.needs_polling(is_opted_in) && now >= *next_at)
        })
    }

    /// Returns whether a comparison can become due without a change of the node.
    pub(super) const fn needs_polling(&self, is_opted_in: bool) -> bool {
        is_opted_in || self.has_failed
    }

    /// Records a comparison, and returns whether to report its result. The first failure is retried
    /// without a report, because systemd-resolved learns of a new device only after a moment.
    pub(super) fn record(&mut self, inputs: T, has_failed: bool, now: Instant) -> bool {
        let is_first_failure = has_failed && !self.has_failed;
        let interval = match has_failed {
            true => RETRY_INTERVAL,
            false => RESYNC_INTERVAL,
        };
        self.has_failed = has_failed;
        self.last = (!is_first_failure).then_some((inputs, now + interval));
        !is_first_failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_comparison_is_retried_until_it_succeeds_even_after_an_opt_out() {
        for is_opted_in in [true, false] {
            let (mut schedule, mut now) = (Schedule::default(), Instant::now());
            assert!(!schedule.record(1, true, now));
            for _ in 0..3 {
                assert!(schedule.needs_polling(is_opted_in));
                assert!(schedule.is_due(&1, is_opted_in, now));
                assert!(schedule.record(1, true, now));
                assert!(!schedule.is_due(&1, is_opted_in, now));
                now += RETRY_INTERVAL;
            }
            assert!(schedule.record(1, false, now));
            assert!(!schedule.is_due(&1, is_opted_in, now + RETRY_INTERVAL));
            assert!(schedule.is_due(&2, is_opted_in, now));
            let is_repeated = schedule.is_due(&1, is_opted_in, now + RESYNC_INTERVAL);
            assert_eq!(is_repeated, is_opted_in);
        }
    }
}
