//! A token bucket, which limits the rate of an action and permits a burst.

use std::time::Duration;

use crate::time::Instant;

/// The parameters of a token bucket: its refill rate and its capacity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rate {
    /// The time in which the bucket gains one token.
    pub interval: Duration,
    pub burst: u32,
}

impl Rate {
    /// Returns a rate of `tokens` per second, which must not be zero.
    pub const fn per_second(tokens: u64, burst: u32) -> Self {
        Self {
            interval: Duration::from_nanos(1_000_000_000 / tokens),
            burst,
        }
    }
}

/// The default bucket has no capacity, so it never grants a token.
#[derive(Debug, Clone, Default)]
pub struct TokenBucket {
    rate: Rate,
    /// The available tokens as a fixed-point number with 32 fractional bits.
    tokens: u64,
    last_refill: Instant,
}

impl TokenBucket {
    pub const fn full(rate: Rate, now: Instant) -> Self {
        Self {
            rate,
            tokens: (rate.burst as u64) << 32,
            last_refill: now,
        }
    }

    fn refill(&mut self, now: Instant) {
        let elapsed = now.since(self.last_refill);
        self.last_refill = self.last_refill.max(now);
        let gained = (elapsed.as_nanos() << 32) / self.rate.interval.as_nanos().max(1);
        let limit = u64::from(self.rate.burst) << 32;
        self.tokens = u64::try_from(gained)
            .unwrap_or(limit)
            .saturating_add(self.tokens)
            .min(limit);
    }

    /// Consumes one token. Returns `false` if no token is available.
    pub fn try_acquire(&mut self, now: Instant) -> bool {
        self.refill(now);
        let rest = self.tokens.checked_sub(1 << 32);
        self.tokens = rest.unwrap_or(self.tokens);
        rest.is_some()
    }

    pub fn is_full(&mut self, now: Instant) -> bool {
        self.refill(now);
        self.tokens == u64::from(self.rate.burst) << 32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_start(Duration::from_millis(millis))
    }

    #[test]
    fn bucket_allows_burst_then_steady_rate() {
        let rate = Rate::per_second(10, 3);
        let mut bucket = TokenBucket::full(rate, at(0));
        let taken =
            |bucket: &mut TokenBucket, now| (0..100).filter(|_| bucket.try_acquire(now)).count();
        assert_eq!(taken(&mut bucket, at(0)), 3);
        assert_eq!(taken(&mut bucket, at(99)), 0);
        assert_eq!(taken(&mut bucket, at(101)), 1);
        assert_eq!(taken(&mut bucket, at(60_000)), 3);
        assert_eq!(
            taken(&mut bucket, at(0)),
            0,
            "an earlier time must not refill the bucket"
        );
        assert_eq!(taken(&mut bucket, Instant::from_start(Duration::MAX)), 3);
    }
}
