//! Decides when a reflector must replace its objects with a new list.
//!
//! A restore of etcd restarts the API servers, and therefore interrupts every watch. A proxy that
//! closes idle connections interrupts watches too, and must not make every Node list every minute.

use std::time::Duration;

use tokio::time::Instant;

use super::WATCH_TIMEOUT_SECONDS;

/// Minimum interval between the lists that closed connections cause.
const MIN_LIST_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Maximum difference from the requested duration for a watch that the API server ended on time.
const TIMEOUT_TOLERANCE: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy)]
pub enum WatchEnd {
    /// A request failed, or the API server reported an error.
    Refused,
    /// The connection ended or fell silent after this time.
    After(Duration),
}

#[derive(Debug, Default)]
pub struct Relist {
    /// The time of the last list. `None` if a list is due.
    listed: Option<Instant>,
    /// Whether a watch has been interrupted since the last list.
    was_interrupted: bool,
}

impl Relist {
    pub fn is_due(&self) -> bool {
        self.listed.is_none()
    }

    pub fn on_list(&mut self, now: Instant) {
        (self.listed, self.was_interrupted) = (Some(now), false);
    }

    pub fn on_watch_end(&mut self, end: WatchEnd, now: Instant) {
        let WatchEnd::After(duration) = end else {
            self.listed = None;
            return;
        };
        let requested = Duration::from_secs(WATCH_TIMEOUT_SECONDS.into());
        self.was_interrupted |= duration.abs_diff(requested) > TIMEOUT_TOLERANCE;
        if self.was_interrupted {
            self.listed.take_if(|it| now - *it >= MIN_LIST_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which consecutive watches of the given durations cause a list.
    fn list_times(durations: &[u64]) -> Vec<u64> {
        let (start, mut relist) = (Instant::now(), Relist::default());
        relist.on_list(start);
        let (mut now, mut lists) = (start, Vec::new());
        for duration in durations.iter().copied().map(Duration::from_secs) {
            now += duration;
            relist.on_watch_end(WatchEnd::After(duration), now);
            if relist.is_due() {
                relist.on_list(now);
                lists.push((now - start).as_secs());
            }
        }
        lists
    }

    #[test]
    fn uninterrupted_watches_cause_no_list() {
        assert_eq!(list_times(&[300; 100]), [0; 0]);
    }

    #[test]
    fn every_interruption_causes_a_list_within_fifteen_minutes() {
        assert_eq!(list_times(&[300, 300, 20, 300]), [620]);
        assert_eq!(list_times(&[20, 300, 300, 300, 300, 300]), [620]);
        // The agent was frozen.
        assert_eq!(list_times(&[3000, 300]), [3000]);
    }

    #[test]
    fn proxy_that_closes_every_connection_causes_few_lists() {
        assert_eq!(list_times(&[60; 25]), [600, 1200]);
    }
}
