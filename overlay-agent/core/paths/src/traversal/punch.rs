//! Schedules the probes between two hidden nodes, which open a hole in both routers.
//!
//! A router admits a peer's datagrams once its own host has sent one to that peer. However, a Linux
//! router that accepts WAN input tracks a datagram that arrives earlier as a connection to itself.
//! That connection occupies the port, so the host's datagrams get a port that the peer does not
//! know. Both nodes therefore start with a small hop limit, which opens their own router and does
//! not reach the other. A port that is occupied nevertheless becomes free after 30 s of silence.

use std::time::Duration;

use overlay_primitives::{
    time::Instant,
    token_bucket::{Rate, TokenBucket},
};

/// The time between two rounds while an attempt starts.
const STEP: Duration = Duration::from_millis(500);
/// The hop limit of each step. It stays at 2 until the peer has started too, and then grows to pass
/// a carrier's NAT.
const HOP_LIMITS: [u8; 8] = [2, 2, 2, 2, 3, 4, 5, 6];
/// The number of steps after which rounds follow at the usual interval.
const QUICK_STEPS: u128 = 12;
/// An attempt that an event has started is not interrupted by a pause for this long.
const MIN_ATTEMPT: Duration = Duration::from_secs(15);
/// A pair without a path pauses at the start of each such period of the wall clock. The clock is the
/// only signal that the two nodes share.
const PAUSE_PERIOD: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_secs(35);
/// A route that has been silent for this long is dropped, although the peer is up. Container
/// traffic and gossip would otherwise keep a port occupied during the pause.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
/// Limits how often changed addresses restart hole punching. A member that keeps changing this
/// node's row could otherwise hold back every attempt.
const RESTART_RATE: Rate = Rate {
    interval: Duration::from_secs(10),
    burst: 11,
};

/// How a round probes the public addresses of a hidden peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Punch {
    Pause,
    Open { hop_limit: u8 },
    Send,
}

/// The hole punching attempts of one pair.
#[derive(Debug, Default)]
pub(super) struct HolePunch {
    /// When the path last failed, or either node's addresses last changed.
    attempt_start: Instant,
    restart_limit: TokenBucket,
}

impl HolePunch {
    pub fn new(start: Instant) -> Self {
        Self {
            attempt_start: start,
            restart_limit: TokenBucket::full(RESTART_RATE, start),
        }
    }

    /// Starts a new attempt at `at`, unless that has happened too often.
    pub fn on_addresses_changed(&mut self, at: Instant) {
        if self.restart_limit.try_acquire(at) {
            self.attempt_start = at;
        }
    }

    pub const fn on_path_failed(&mut self, now: Instant) {
        self.attempt_start = now;
    }

    /// Whether the attempt has timed out, so that a silent route must be dropped.
    pub fn is_overdue(&self, now: Instant) -> bool {
        now.since(self.attempt_start) >= GIVE_UP_AFTER
    }

    /// Returns how a round of a hidden pair probes, and when the next round must follow if that has a
    /// deadline. `wall` is the time since the Unix epoch. The attempt does not progress while the pair
    /// `waits_for_peer`.
    pub fn plan_round(
        &mut self,
        is_failing: bool,
        waits_for_peer: bool,
        wall: Duration,
        now: Instant,
    ) -> (Punch, Option<Instant>) {
        // A pair with a path needs no hole, and an uncoordinated probe can occupy the port.
        if !is_failing {
            return (Punch::Pause, None);
        }
        if waits_for_peer {
            self.attempt_start = now;
        }
        let (punch, next) = step(now.since(self.attempt_start), wall);
        (punch, next.filter(|_| !waits_for_peer).map(|it| now + it))
    }
}

/// Returns what to do `elapsed` after the start of an attempt, and the time until the next step if
/// that has a deadline. `wall` is the time since the Unix epoch.
fn step(mut elapsed: Duration, wall: Duration) -> (Punch, Option<Duration>) {
    if elapsed >= MIN_ATTEMPT {
        let in_period = Duration::from_millis((wall.as_millis() % PAUSE_PERIOD.as_millis()) as u64);
        let Some(since_pause) = in_period.checked_sub(PAUSE) else {
            return (Punch::Pause, PAUSE.checked_sub(in_period));
        };
        elapsed = elapsed.min(since_pause);
    }
    let steps = elapsed.as_millis() / STEP.as_millis();
    let hop_limit = usize::try_from(steps)
        .ok()
        .and_then(|it| HOP_LIMITS.get(it));
    (
        hop_limit.map_or(Punch::Send, |&hop_limit| Punch::Open { hop_limit }),
        (steps < QUICK_STEPS).then_some(STEP),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traversal::peer::PeerSearch;

    #[test]
    fn changed_addresses_restart_hole_punching_at_a_limited_rate() {
        let at = |millis| Instant::from_start(Duration::from_millis(millis));
        let mut search = PeerSearch::new(at(0));
        for millis in 1..100 {
            search.recheck(at(millis));
        }
        assert_eq!(search.punch.attempt_start, at(RESTART_RATE.burst.into()));
        search.recheck(at(10_100));
        search.recheck(at(10_200));
        assert_eq!(search.punch.attempt_start, at(10_100));
    }
}
