//! Limits the rate at which a manager responds to long polls while the cluster state keeps changing.
//!
//! Every change concerns every node. Without a limit, a manager with thousands of nodes would spend
//! all its time on responses that each carry a few changes, and none on the next command. A delayed
//! response carries all changes up to the moment at which it is sent.

use std::time::Duration;

/// The time between two responses at the sustained rate of 2,000 per second.
const INTERVAL: Duration = Duration::from_micros(500);
/// The unused time that is saved up. It covers one response to each of 10,000 nodes, so that an
/// isolated change is not delayed.
const BURST: Duration = Duration::from_secs(5);
/// The longest delay. It is below the timeout of a long poll.
const MAX_DELAY: Duration = Duration::from_millis(2500);

/// Assigns a time to each response, in the order of arrival.
#[derive(Debug, Default)]
pub struct ResponsePacer {
    /// The time at which the saved-up time will be complete again.
    recovered: Duration,
}

impl ResponsePacer {
    /// Reserves a time for one response, and returns the delay until then. `now` is measured from
    /// any fixed point.
    pub fn reserve(&mut self, now: Duration) -> Duration {
        self.recovered = (self.recovered.max(now) + INTERVAL).min(now + BURST + MAX_DELAY);
        self.recovered.saturating_sub(now + BURST)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn isolated_change_reaches_5000_nodes_without_delay() {
        let mut pacer = ResponsePacer::default();
        for second in [0, 3, 6] {
            let now = Duration::from_secs(second);
            assert!((0..5000).all(|_| pacer.reserve(now).is_zero()));
        }
    }

    #[test]
    fn continuous_changes_cause_a_bounded_number_of_responses() {
        let mut pacer = ResponsePacer::default();
        // Each node polls again as soon as it has its response.
        let mut polls = VecDeque::from(vec![Duration::ZERO; 5000]);
        let mut responses = 0;
        while let Some(now) = polls.pop_front().filter(|it| it.as_secs() < 60) {
            let delay = pacer.reserve(now);
            assert!(delay <= MAX_DELAY);
            polls.push_back(now + delay);
            responses += 1;
        }
        assert!((120_000..=140_000).contains(&responses), "{responses}");
    }
}
