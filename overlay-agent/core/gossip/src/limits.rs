//! Token buckets that limit the cost of a gossip flood, per source address and in total.
//!
//! A datagram from an unknown address consumes a token before any cryptographic work. A datagram
//! from a member's address consumes a token only after it has been authenticated.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use overlay_primitives::{
    time::Instant,
    token_bucket::{Rate, TokenBucket},
};

/// Maximum number of source addresses that have their own token bucket. Further sources are subject
/// only to the total limits.
pub const MAX_SOURCES: usize = 4096;

/// Rate limit for the datagrams from one source address. A busy node sends up to 85 datagrams per
/// second to one member.
pub const PER_SOURCE_RATE: Rate = Rate::per_second(200, 400);
/// Combined rate limit for the datagrams from all addresses that appear in members' signed node
/// records.
pub const MEMBER_RATE: Rate = Rate::per_second(4000, 8000);
/// Combined rate limit for the datagrams from addresses that belong to no member. It is separate
/// from [`MEMBER_RATE`], so that a flood from spoofed addresses cannot starve the members.
pub const NON_MEMBER_RATE: Rate = Rate::per_second(200, 400);
/// Rate limit for actions that are normally rare but that another host can trigger, such as
/// reporting an unknown epoch found in an unauthenticated datagram header.
pub const HINT_RATE: Rate = Rate::per_second(1, 4);

/// Rate limit for the anti-entropy requests of one member. Syncing 150,000 endpoints with labels
/// takes about 2,000 requests.
pub const SYNC_REQUEST_RATE: Rate = Rate::per_second(50, 2500);

/// Rate-limits incoming gossip datagrams, per source address and in total.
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

    /// Counts a datagram from `source`, and returns whether the datagram is within the rate limits.
    ///
    /// `is_member` must be set if the address appears in a member's signed node record.
    pub fn admit(&mut self, now: Instant, source: IpAddr, is_member: bool) -> bool {
        if self.sources.len() >= MAX_SOURCES
            && !self.sources.contains_key(&source)
            && now.since(self.last_sweep) >= Duration::from_secs(1)
        {
            // Free space by dropping full buckets. A full bucket behaves like a new one, so no
            // state is lost.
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
    fn one_flooding_source_cannot_exhaust_the_gossip_rate_limit_of_others() {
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
        assert!(limiter.sources.len() <= 1 + 1, "full buckets are dropped");
    }
}
