//! Limits on the cost of a flood: token buckets per source and for all sources. A datagram from an
//! unknown address is charged before anything is computed. A datagram from a member's address is
//! charged only once it has proved authentic.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use crate::time::Instant;

/// Most sources with a bucket of their own; all others share one.
pub const MAX_SOURCES: usize = 4096;

/// A rate per second, and a burst after a pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    pub per_second: u32,
    pub burst: u32,
}

/// Datagrams of one address. A busy node sends about 20 per second to all others together.
pub const PER_SOURCE_RATE: Rate = Rate {
    per_second: 200,
    burst: 400,
};
/// Datagrams of all addresses that signed records of members name.
pub const MEMBER_RATE: Rate = Rate {
    per_second: 4000,
    burst: 8000,
};
/// Datagrams of all other addresses. They have a limit of their own, so that a flood with forged
/// addresses takes nothing from members.
pub const NON_MEMBER_RATE: Rate = Rate {
    per_second: 200,
    burst: 400,
};
/// Reports to the caller about epochs or starts that an unauthenticated header names.
pub const HINT_RATE: Rate = Rate {
    per_second: 1,
    burst: 4,
};

/// Answers to anti-entropy messages of one member. An exchange of 50,000 endpoints takes about 300.
pub const SYNC_REQUEST_RATE: Rate = Rate {
    per_second: 50,
    burst: 500,
};

#[derive(Debug, Clone)]
pub struct TokenBucket {
    rate: Rate,
    /// In units of 2⁻³² tokens.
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
        let gained = (elapsed.as_nanos() << 32) / Duration::from_secs(1).as_nanos();
        let gained = gained.saturating_mul(u128::from(self.rate.per_second));
        let limit = u64::from(self.rate.burst) << 32;
        self.tokens = u64::try_from(gained)
            .unwrap_or(limit)
            .saturating_add(self.tokens)
            .min(limit);
    }

    /// Takes a token and returns whether there was one.
    pub fn try_acquire(&mut self, now: Instant) -> bool {
        self.refill(now);
        let rest = self.tokens.checked_sub(1 << 32);
        self.tokens = rest.unwrap_or(self.tokens);
        rest.is_some()
    }

    fn is_full(&mut self, now: Instant) -> bool {
        self.refill(now);
        self.tokens == u64::from(self.rate.burst) << 32
    }
}

/// Decides which datagrams are read.
#[derive(Debug)]
pub struct DatagramLimiter {
    members: TokenBucket,
    non_members: TokenBucket,
    sources: BTreeMap<IpAddr, TokenBucket>,
    last_sweep: Instant,
}

impl DatagramLimiter {
    pub const fn new(now: Instant) -> Self {
        Self {
            members: TokenBucket::full(MEMBER_RATE, now),
            non_members: TokenBucket::full(NON_MEMBER_RATE, now),
            sources: BTreeMap::new(),
            last_sweep: now,
        }
    }

    /// Whether a datagram is read. `is_member` is whether a member's signed record names the
    /// address.
    pub fn admit(&mut self, now: Instant, source: IpAddr, is_member: bool) -> bool {
        if self.sources.len() >= MAX_SOURCES
            && !self.sources.contains_key(&source)
            && now.since(self.last_sweep) >= Duration::from_secs(1)
        {
            // A full bucket is equal to a new one, so it can be dropped.
            self.sources.retain(|_, bucket| !bucket.is_full(now));
            self.last_sweep = now;
        }
        if self.sources.len() < MAX_SOURCES || self.sources.contains_key(&source) {
            let bucket = self
                .sources
                .entry(source)
                .or_insert_with(|| TokenBucket::full(PER_SOURCE_RATE, now));
            if !bucket.try_acquire(now) {
                return false;
            }
        }
        let all = match is_member {
            true => &mut self.members,
            false => &mut self.non_members,
        };
        all.try_acquire(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_start(Duration::from_millis(millis))
    }

    fn admitted(limiter: &mut DatagramLimiter, now: Instant, source: u32, is_member: bool) -> bool {
        limiter.admit(now, IpAddr::from(source.to_be_bytes()), is_member)
    }

    #[test]
    fn bucket_allows_burst_then_steady_rate() {
        let rate = Rate {
            per_second: 10,
            burst: 3,
        };
        let mut bucket = TokenBucket::full(rate, at(0));
        let taken =
            |bucket: &mut TokenBucket, now| (0..100).filter(|_| bucket.try_acquire(now)).count();
        assert_eq!(taken(&mut bucket, at(0)), 3);
        assert_eq!(taken(&mut bucket, at(99)), 0);
        assert_eq!(taken(&mut bucket, at(101)), 1);
        assert_eq!(taken(&mut bucket, at(60_000)), 3);
        assert_eq!(taken(&mut bucket, at(0)), 0, "time never goes back");
        assert_eq!(taken(&mut bucket, Instant::from_start(Duration::MAX)), 3);
    }

    #[test]
    fn one_source_cannot_starve_others() {
        let mut limiter = DatagramLimiter::new(at(0));
        let flood = (0..100_000)
            .filter(|_| admitted(&mut limiter, at(0), 1, true))
            .count();
        assert_eq!(flood, PER_SOURCE_RATE.burst as usize);
        assert!(admitted(&mut limiter, at(0), 2, true));
    }

    #[test]
    fn spoofed_sources_do_not_starve_members_or_grow_memory() {
        let mut limiter = DatagramLimiter::new(at(0));
        let flood = (10..100_000)
            .filter(|source| admitted(&mut limiter, at(0), *source, false))
            .count();
        assert_eq!(flood, NON_MEMBER_RATE.burst as usize);
        assert!(limiter.sources.len() <= MAX_SOURCES);
        assert!(admitted(&mut limiter, at(0), 1, true));
        assert!(admitted(&mut limiter, at(60_000), 100_001, false));
        assert!(limiter.sources.len() <= 1 + 1, "the rested are forgotten");
    }
}
