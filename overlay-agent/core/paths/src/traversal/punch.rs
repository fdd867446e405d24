//! Schedules the probes between two hidden nodes, which open a hole in both routers.
//!
//! A router admits a peer's datagrams once its own host has sent one to that peer. However, a Linux
//! router that accepts WAN input tracks a datagram that arrives earlier as a connection to itself.
//! That connection occupies the port, so the host's datagrams get a port that the peer does not
//! know. Both nodes therefore start with a small hop limit, which opens their own router and does
//! not reach the other. A port that is occupied nevertheless becomes free after 30 s of silence.

use std::time::Duration;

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
pub(super) const GIVE_UP_AFTER: Duration = Duration::from_secs(60);

/// How a round probes the public addresses of a hidden peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Punch {
    Pause,
    Open { hop_limit: u8 },
    Send,
}

/// Returns what to do `elapsed` after the start of an attempt, and the time until the next step if
/// that has a deadline. `wall` is the time since the Unix epoch.
pub(super) fn step(mut elapsed: Duration, wall: Duration) -> (Punch, Option<Duration>) {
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
