//! Selects one peer's address among its candidates, and keeps the NAT mapping to it alive.
//!
//! The selection changes only when a reply repeats the nonce of a recent request, and comes from
//! the address to which that request was sent. A request from a new address only causes a request
//! to that address.

use std::{net::SocketAddr, time::Duration};

use overlay_primitives::time::Instant;

use super::{PeerRoute, RouteReason, Transport, fallback::Fallback};

/// The delay before the first repetition of an unanswered request. It doubles after two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a request can be answered.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PENDING: usize = 64;
/// How long the current or the private address may take to respond after another address has.
const SWITCH_DELAY: Duration = Duration::from_secs(1);
/// The interval at which a pair in UDP tests its other candidates and unsolicited requests again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A peer counts as closed to unsolicited requests after this many got no reply.
const MAX_UNSOLICITED_MISSES: u32 = 3;

/// An address at which the peer has responded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Selection {
    pub address: SocketAddr,
    pub is_translated: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub nonce: [u8; 12],
    pub to: SocketAddr,
    pub is_unsolicited: bool,
    pub sent_at: Instant,
}

/// The addresses to which requests are due.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub selected: bool,
    pub all_candidates: bool,
    pub unsolicited: bool,
}

#[derive(Debug, Default)]
pub(super) struct PeerSearch {
    pub selected: Option<Selection>,
    /// Whether the search has given up on the address in the member list.
    pub is_unreachable: bool,
    pub started: Instant,
    /// The source of the peer's latest request, and when a request was last sent there.
    pub learned: Option<(SocketAddr, Instant)>,
    /// The number of rounds since the selected address last responded.
    pub misses: u32,
    pub fallback: Fallback,
    /// Whether the peer, and this node, have answered an unsolicited request of the other.
    pub peer_is_open: bool,
    pub self_is_open: bool,
    last_sequence: (u64, u64),
    last_reply: Option<Instant>,
    /// An address that has responded, and when it replaces a selection that stays silent.
    challenger: Option<(Selection, Instant)>,
    pending: Vec<Request>,
    next_round: Option<Instant>,
    next_recheck: Instant,
    next_unsolicited: Instant,
    unsolicited_misses: u32,
}

impl PeerSearch {
    /// Starts a search whose first round is due at `start`.
    pub fn new(start: Instant) -> Self {
        Self {
            started: start,
            next_round: Some(start),
            ..Self::default()
        }
    }

    /// Continues with the route that the previous agent process used.
    pub fn restored(route: PeerRoute, start: Instant) -> Self {
        let is_translated = route.reason == RouteReason::Nat;
        let is_open = route.transport == Transport::Udp && route.spreads_lanes;
        Self {
            selected: (route.address).map(|address| Selection {
                address,
                is_translated,
            }),
            is_unreachable: route.address.is_none(),
            fallback: Fallback::restored(route.reason),
            peer_is_open: is_open,
            self_is_open: is_open,
            ..Self::new(start)
        }
    }

    pub fn deadline(&self) -> Option<Instant> {
        let switch = self.challenger.map(|(_, at)| at);
        [self.next_round, switch].into_iter().flatten().min()
    }

    /// Brings the next round forward to `at`.
    pub fn probe_by(&mut self, at: Instant) {
        self.next_round = Some(self.next_round.map_or(at, |next| next.min(at)));
    }

    /// Tests all candidates at `at`, because they have changed.
    pub fn recheck(&mut self, at: Instant) {
        self.next_recheck = at;
        self.misses = self.misses.min(2);
        self.probe_by(at);
    }

    /// Returns whether a probe with this sequence is newer than all earlier ones, and records it.
    pub fn accept_sequence(&mut self, sequence: (u64, u64)) -> bool {
        if sequence.0 > self.last_sequence.0 {
            self.fallback.on_peer_restart();
        }
        let is_new = sequence > self.last_sequence;
        self.last_sequence = self.last_sequence.max(sequence);
        is_new
    }

    /// Notes the source of a new request. Returns whether to send a request to that address.
    pub fn learn(&mut self, from: SocketAddr, now: Instant) -> bool {
        let is_recent = |(address, at)| address == from && now.since(at) < REPLY_TIMEOUT;
        let is_selected = self.selected.is_some_and(|it| it.address == from);
        if is_selected || self.learned.is_some_and(is_recent) {
            return false;
        }
        self.learned = Some((from, now));
        self.probe_by(now + RETRY_DELAY);
        true
    }

    /// Runs the timers. `uses_udp` is whether the pair sends ESP in UDP, and `max_delay` limits the
    /// time between unanswered rounds.
    pub fn advance(&mut self, now: Instant, uses_udp: bool, max_delay: Duration) -> Round {
        if let Some((selection, _)) = self.challenger.take_if(|(_, at)| *at <= now) {
            self.select(selection, now);
        }
        if self.next_round.is_none_or(|at| at > now) {
            return Round::default();
        }
        let is_recheck = self.next_recheck <= now;
        if is_recheck {
            self.next_recheck = now + RECHECK_INTERVAL;
        }
        let unsolicited = uses_udp && self.misses == 0 && self.next_unsolicited <= now;
        if unsolicited {
            self.unsolicited_misses += 1;
            if self.unsolicited_misses > MAX_UNSOLICITED_MISSES {
                self.peer_is_open = false;
                self.next_unsolicited = now + RECHECK_INTERVAL;
            }
        }
        let round = Round {
            selected: true,
            all_candidates: self.selected.is_none() || self.misses >= 2 || is_recheck,
            unsolicited,
        };
        let delay = RETRY_DELAY * (1 << self.misses.saturating_sub(1).min(8));
        self.next_round = Some(now + delay.min(max_delay));
        self.misses = self.misses.saturating_add(1);
        round
    }

    pub fn on_sent(&mut self, request: Request) {
        let now = request.sent_at;
        (self.pending).retain(|it| now.since(it.sent_at) < REPLY_TIMEOUT);
        if self.pending.len() == MAX_PENDING {
            self.pending.remove(0);
        }
        self.pending.push(request);
    }

    /// Removes and returns the request that a reply from `from` answers.
    pub fn take_request(
        &mut self,
        nonce: [u8; 12],
        from: SocketAddr,
        now: Instant,
    ) -> Option<Request> {
        let position = self.pending.iter().position(|it| {
            (it.nonce, it.to) == (nonce, from) && now.since(it.sent_at) < REPLY_TIMEOUT
        })?;
        Some(self.pending.remove(position))
    }

    pub fn on_unsolicited_reply(&mut self, from: SocketAddr, now: Instant) {
        if self.selected.is_some_and(|it| it.address == from) {
            self.unsolicited_misses = 0;
            self.next_unsolicited = now + RECHECK_INTERVAL;
            if !std::mem::replace(&mut self.peer_is_open, true) {
                self.probe_by(now);
            }
        }
    }

    /// Processes a reply. `keepalive` is the time until the next round if the reply confirms the
    /// selection, or `None` if a confirmed selection needs no further round.
    pub fn on_reply(&mut self, found: Selection, keepalive: Option<Duration>, now: Instant) {
        let current = self.selected;
        if current.is_some_and(|it| it.address == found.address) {
            self.selected = Some(found);
            (self.misses, self.challenger, self.last_reply) = (0, None, Some(now));
            self.fallback.on_udp_reply();
            self.next_round = keepalive.map(|interval| now + interval);
        } else if !found.is_translated && current.is_none_or(|it| it.is_translated) {
            self.select(found, now);
            self.last_reply = Some(now);
            self.fallback.on_udp_reply();
            if keepalive.is_none() {
                self.next_round = None;
            }
        } else if self.challenger.is_none()
            && (self.last_reply).is_none_or(|at| now.since(at) >= RETRY_DELAY)
        {
            self.challenger = Some((found, now + SWITCH_DELAY));
            self.misses = self.misses.min(1);
            self.probe_by(now);
        }
    }

    fn select(&mut self, selection: Selection, now: Instant) {
        self.selected = Some(selection);
        (self.is_unreachable, self.challenger, self.misses) = (false, None, 0);
        (self.peer_is_open, self.unsolicited_misses) = (false, 0);
        (self.next_unsolicited, self.next_round) = (now, Some(now));
    }
}
