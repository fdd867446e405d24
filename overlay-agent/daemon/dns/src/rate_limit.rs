//! Token-bucket rate limiter for DNS queries.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug)]
pub struct QueryRateLimiter {
    /// Time between queries at the sustained rate.
    interval: Duration,
    /// Burst size expressed as time: `interval` multiplied by the number of queries in a burst.
    burst: Duration,
    /// Earliest time at which the next query may be processed. `None` before the first query.
    next: Option<Instant>,
}

impl QueryRateLimiter {
    /// Creates a limiter that allows `rate` queries per second, and up to `burst` queries without
    /// delay after an idle period.
    pub fn new(rate: u32, burst: u32) -> Self {
        let interval = Duration::from_secs(1) / rate.max(1);
        Self {
            interval,
            burst: interval * burst.max(1),
            next: None,
        }
    }

    /// Consumes one token and returns the time at which the query may be processed.
    pub fn reserve(&mut self, now: Instant) -> Instant {
        let earliest = now.checked_sub(self.burst - self.interval).unwrap_or(now);
        let slot = self.next.map_or(earliest, |next| next.max(earliest));
        self.next = Some(slot + self.interval);
        slot.max(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_rate_limiter_passes_burst_immediately_then_delays_queries() {
        let mut limiter = QueryRateLimiter::new(10, 3);
        let now = Instant::now() + Duration::from_secs(60);
        let mut delay = || (limiter.reserve(now) - now).as_millis();
        assert_eq!([delay(), delay(), delay()], [0, 0, 0]);
        assert_eq!([delay(), delay()], [100, 200]);
    }

    #[test]
    fn idle_dns_rate_limiter_refills_at_most_one_burst() {
        let mut limiter = QueryRateLimiter::new(10, 3);
        let now = Instant::now() + Duration::from_secs(60);
        for _ in 0..3 {
            limiter.reserve(now);
        }
        let later = now + Duration::from_secs(3600);
        let delays = [(); 4].map(|()| (limiter.reserve(later) - later).as_millis());
        assert_eq!(delays, [0, 0, 0, 100]);
    }
}
