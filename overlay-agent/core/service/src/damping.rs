//! Turns the results of a backend's checks into the faults to publish.
//!
//! A fault is published immediately. A recovery is delayed only if the backend flaps, because every
//! change makes all nodes recompute their services.

use std::time::Duration;

use overlay_primitives::time::Instant;

use super::{
    http_check::HttpFailure,
    readiness::{Fault, Faults},
};

/// The number of consecutive failed HTTP checks that make a healthy backend unhealthy.
const HTTP_FAILURE_THRESHOLD: u8 = 2;
/// The number of flaps that cause no delay. A flap is a fault that follows a recovery.
const FREE_FLAPS: u8 = 3;
/// The count of flaps is reset after this time without one.
const FLAP_MEMORY: Duration = Duration::from_secs(30);
/// The delay of a recovery doubles with each further flap, from one second up to this limit.
const MAX_RECOVERY_DELAY: Duration = Duration::from_secs(8);

/// The result of one check of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckResult {
    /// The result of [`closed_targets`](super::readiness::closed_targets).
    Sockets(Faults),
    Http(Result<(), HttpFailure>),
}

/// The faults of one backend of one service.
#[derive(Debug, Default)]
pub struct DampedFaults {
    observed: Faults,
    published: Faults,
    http_failures: u8,
    has_recovered: bool,
    flaps: u8,
    last_flap: Option<Instant>,
    /// The time before which no published fault is withdrawn.
    held_until: Option<Instant>,
}

const fn is_http(fault: &Fault) -> bool {
    matches!(fault, Fault::Http(_))
}

impl DampedFaults {
    pub fn new(faults: Faults) -> Self {
        Self {
            observed: faults.clone(),
            published: faults,
            ..Self::default()
        }
    }

    pub const fn published(&self) -> &Faults {
        &self.published
    }

    /// Discards the results of a health check that was removed. Returns whether the published
    /// faults have changed.
    pub fn clear_http(&mut self) -> bool {
        let before = self.published.len();
        self.http_failures = 0;
        self.observed.retain(|it| !is_http(it));
        self.published.retain(|it| !is_http(it));
        self.published.len() != before
    }

    /// Records a result. Returns whether the published faults have changed.
    pub fn record(&mut self, result: CheckResult, now: Instant) -> bool {
        match result {
            CheckResult::Sockets(closed) => {
                self.observed.retain(is_http);
                self.observed.extend(closed);
            }
            CheckResult::Http(Ok(())) => {
                self.http_failures = 0;
                self.observed.retain(|it| !is_http(it));
            }
            CheckResult::Http(Err(failure)) => {
                self.http_failures = self.http_failures.saturating_add(1);
                if self.http_failures >= HTTP_FAILURE_THRESHOLD || self.observed.iter().any(is_http)
                {
                    self.observed.retain(|it| !is_http(it));
                    self.observed.insert(Fault::Http(failure));
                }
            }
        }
        self.publish(now)
    }

    fn publish(&mut self, now: Instant) -> bool {
        if self.last_flap.is_some_and(|at| now.since(at) > FLAP_MEMORY) {
            self.flaps = 0;
        }
        let has_new_fault = !self.observed.is_subset(&self.published);
        if has_new_fault && std::mem::take(&mut self.has_recovered) {
            self.flaps = self.flaps.saturating_add(1);
            self.last_flap = Some(now);
        }
        if has_new_fault || self.observed == self.published {
            self.held_until = Some(now + self.recovery_delay());
        }
        let mut next = self.observed.clone();
        if self.held_until.is_some_and(|until| now < until) {
            next.extend(&self.published);
        }
        self.has_recovered |= !self.published.is_subset(&next);
        std::mem::replace(&mut self.published, next) != self.published
    }

    fn recovery_delay(&self) -> Duration {
        match self.flaps.checked_sub(FREE_FLAPS + 1) {
            None => Duration::ZERO,
            Some(excess) => MAX_RECOVERY_DELAY.min(Duration::from_secs(1 << excess.min(8))),
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_primitives::address::family::Family;

    use super::*;
    use crate::readiness::Target;

    fn at(second: u64) -> Instant {
        Instant::from_start(Duration::from_secs(second))
    }

    #[test]
    fn flapping_backend_is_published_rarely_and_recovers_when_stable() {
        let closed = Fault::Closed(Family::V4, Target::Any);
        let result = |is_closed: bool| {
            CheckResult::Sockets(is_closed.then_some(closed).into_iter().collect())
        };
        let mut faults = DampedFaults::default();
        let flapping = (0..31).filter(|second| faults.record(result(second % 2 == 0), at(*second)));
        let changes: Vec<_> = flapping.collect();
        assert_eq!(changes, (0..=10).collect::<Vec<_>>());
        let recovered = (31..60).find(|second| faults.record(result(false), at(*second)));
        assert_eq!(recovered, Some(32));
        assert!(faults.record(result(true), at(100)) && faults.record(result(false), at(100)));
    }

    #[test]
    fn single_failed_http_check_does_not_remove_a_healthy_backend() {
        let (passed, failed) = (Ok(()), Err(HttpFailure::Timeout));
        let mut faults = DampedFaults::new([Fault::Http(HttpFailure::Pending)].into());
        let results = [failed, passed, failed, passed, failed, failed, passed];
        let is_ready = results.map(|result| {
            faults.record(CheckResult::Http(result), at(0));
            faults.published().is_empty()
        });
        assert_eq!(is_ready, [false, true, true, true, true, false, true]);
    }
}
