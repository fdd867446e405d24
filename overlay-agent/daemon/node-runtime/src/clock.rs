//! The node's clocks, and exponential backoff for retries.

use std::time::Duration;

use overlay_managers::{Clock as _, HostClock};
use overlay_primitives::time::Instant;
use rand::RngExt as _;
use rustls::{pki_types::UnixTime, time_provider::TimeProvider};

/// Checks certificates against the clock with which the managers issue them.
#[derive(Debug)]
pub struct TlsClock;

impl TimeProvider for TlsClock {
    fn current_time(&self) -> Option<UnixTime> {
        let seconds = HostClock.now()?.as_secs();
        Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}

/// A monotonic clock that measures the time since the node started.
#[derive(Debug, Clone, Copy)]
pub struct MonotonicClock(tokio::time::Instant);

impl MonotonicClock {
    pub fn start() -> Self {
        Self(tokio::time::Instant::now())
    }

    pub fn now(self) -> Instant {
        Instant::from_start(self.0.elapsed())
    }

    /// Converts an instant of this clock to a Tokio instant.
    pub fn to_tokio(self, instant: Instant) -> tokio::time::Instant {
        self.0 + instant.since_start()
    }
}

/// Exponential backoff with jitter.
///
/// The delay doubles with each failure, up to `max`. Each delay is randomly shortened by up to
/// half, so that nodes that failed together do not all retry together.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            failures: 0,
        }
    }

    /// Records a failed attempt and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let doubled = self.initial.saturating_mul(1 << self.failures.min(16));
        self.failures = self.failures.saturating_add(1);
        let jitter = rand::rng().random_range(0.5..=1.0);
        doubled.min(self.max).mul_f64(jitter)
    }

    pub const fn reset(&mut self) {
        self.failures = 0;
    }

    pub const fn failures(&self) -> u32 {
        self.failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_max_and_resets_on_success() {
        let (initial, max) = (Duration::from_millis(100), Duration::from_secs(5));
        let mut backoff = Backoff::new(initial, max);
        for failures in 0..40 {
            let limit = (initial * (1 << failures.min(16))).min(max);
            let wait = backoff.next_delay();
            assert!(wait <= limit && wait >= limit / 2, "{failures}: {wait:?}");
        }
        backoff.reset();
        assert!(backoff.next_delay() <= initial);
    }
}
