//! Selects one peer's address among its candidates, and keeps the NAT mapping to it alive.
//!
//! The selection changes only when a reply repeats the nonce of a recent request, and comes from
//! the address to which that request was sent. A request from a new address only causes a request
//! to that address.

use std::{net::SocketAddr, time::Duration};

use overlay_primitives::time::Instant;

use super::{
    PeerRoute, RouteReason, TransportPolicy, fallback::Fallback, punch::HolePunch,
    spread::SpreadNegotiation,
};

/// The delay before the first repetition of an unanswered request. It doubles after two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a request can be answered.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PENDING: usize = 64;
const MAX_LEARNED: usize = 4;
/// How long the current or the private address may take to respond after another address has.
const SWITCH_DELAY: Duration = Duration::from_secs(1);
/// The interval at which a pair in UDP tests its other candidates again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// A peer that is up counts as unreachable if no address has responded for this long.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);
/// Two dual-stack nodes move their tunnels to IPv6 after this many rounds in which only IPv6 worked.
const ROUNDS_UNTIL_IPV6: u8 = 4;

/// An address at which the peer has responded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Selection {
    pub address: SocketAddr,
    pub is_translated: bool,
    /// See [`PeerRoute::avoids_uplink`].
    pub avoids_uplink: bool,
}

impl Selection {
    /// Returns whether this selection is better than `other`. Both nodes of a pair must choose the
    /// same IP family.
    ///
    /// Dual-stack nodes prefer IPv4 even through NAT. ESP over IPv4 keeps GSO, and an upgrade must
    /// not move the tunnels of release 0.5.
    fn is_better_than(self, other: Self, is_dual_stack: bool) -> bool {
        let rank = |it: Self| {
            let is_ipv6 = it.address.is_ipv6();
            (is_ipv6 && is_dual_stack, it.is_translated, is_ipv6)
        };
        rank(self) < rank(other)
    }

    const fn is_direct_ipv6(self) -> bool {
        !self.is_translated && self.address.is_ipv6()
    }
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
    /// Whether the candidates include those that may be outdated.
    pub fallbacks: bool,
    pub unsolicited: bool,
    /// Whether no address is selected, or the selected address has missed two rounds.
    pub is_failing: bool,
    pub has_just_failed: bool,
}

#[derive(Debug, Default)]
pub(super) struct PeerSearch {
    pub selected: Option<Selection>,
    /// Whether the search has given up on the address in the member list.
    pub is_unreachable: bool,
    /// Whether the selected address has not responded for 2 s.
    pub is_silent: bool,
    /// Whether the pair's path has ever failed.
    pub has_failed: bool,
    /// Whether both nodes can move their tunnels to the other IP family.
    pub is_dual_stack: bool,
    pub punch: HolePunch,
    started: Instant,
    /// The number of rounds that have tested IPv4 since a direct IPv6 address was selected.
    ipv4_rounds: u8,
    /// The sources of the peer's latest requests, and when a request was last sent to each.
    pub learned: Vec<(SocketAddr, Instant)>,
    /// The number of rounds since the selected address last responded.
    misses: u32,
    pub fallback: Fallback,
    pub spreading: SpreadNegotiation,
    last_sequence: (u64, u64),
    last_reply: Option<Instant>,
    /// An address that has responded, and when it replaces a selection that stays silent.
    challenger: Option<(Selection, Instant)>,
    /// Whether the challenger has also responded in a later round than its first.
    is_challenger_confirmed: bool,
    pending: Vec<Request>,
    next_round: Option<Instant>,
    next_recheck: Instant,
}

impl PeerSearch {
    /// Starts a search whose first round is due at `start`.
    pub fn new(start: Instant) -> Self {
        Self {
            started: start,
            punch: HolePunch::new(start),
            next_round: Some(start),
            ..Self::default()
        }
    }

    /// Continues with the route that the previous agent process used.
    pub fn restored(route: PeerRoute, start: Instant) -> Self {
        let is_translated = route.reason == RouteReason::Nat;
        Self {
            selected: (route.address).map(|address| Selection {
                address,
                is_translated,
                avoids_uplink: route.avoids_uplink,
            }),
            is_unreachable: route.address.is_none(),
            fallback: Fallback::restored(route.reason),
            ipv4_rounds: ROUNDS_UNTIL_IPV6 * u8::from(route.is_ipv6_only),
            has_failed: route.is_ipv6_only,
            spreading: SpreadNegotiation::restored(route),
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
        self.punch.on_addresses_changed(at);
        self.misses = self.misses.min(2);
        self.probe_by(at);
    }

    pub fn recheck_if_failing(&mut self, at: Instant) {
        if self.is_failing() {
            self.recheck(at);
        }
    }

    const fn is_failing(&self) -> bool {
        self.selected.is_none() || self.misses >= 2
    }

    /// Whether the selected address has responded to this agent process, and has not failed since.
    pub const fn is_confirmed(&self) -> bool {
        self.last_reply.is_some() && !self.is_silent && !self.is_failing()
    }

    /// Whether no address has responded for 2 s.
    pub const fn is_lost(&self) -> bool {
        self.is_silent || (self.selected.is_none() && self.misses > 3)
    }

    /// Returns why the pair wants UDP even without NAT, or `None` if it wants native ESP.
    pub fn udp_reason(&self, policy: TransportPolicy) -> Option<RouteReason> {
        let spreads = self.spreading.wants_udp(policy);
        (self.fallback.reason(policy)).or(spreads.then_some(RouteReason::Throughput))
    }

    /// Whether the tunnels must use IPv6, although both nodes have an IPv4 address.
    pub fn is_ipv6_only(&self) -> bool {
        self.ipv4_rounds >= ROUNDS_UNTIL_IPV6
            && self.selected.is_some_and(Selection::is_direct_ipv6)
    }

    /// Whether a direct IPv6 address is selected, and IPv4 has not been ruled out yet.
    fn awaits_ipv4(&self) -> bool {
        self.selected.is_some_and(Selection::is_direct_ipv6) && !self.is_ipv6_only()
    }

    pub const fn drop_silent_selection(&mut self) {
        if self.is_silent {
            (self.selected, self.is_silent, self.is_unreachable) = (None, false, true);
        }
    }

    /// Marks the peer as unreachable if no address has responded in time. A peer whose agent is down
    /// cannot respond although its traffic may flow, so `can_give_up` is false for it.
    pub fn check_reachable(&mut self, now: Instant, can_give_up: bool) {
        if self.selected.is_some() || self.is_unreachable {
            return;
        }
        if !can_give_up {
            self.started = now;
        } else if now.since(self.started) >= UNREACHABLE_AFTER {
            self.is_unreachable = true;
        } else {
            self.probe_by(self.started + UNREACHABLE_AFTER);
        }
    }

    /// Returns the generation in the peer's latest probe, or 0 before the first probe.
    pub const fn generation(&self) -> u64 {
        self.last_sequence.0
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
        let is_recent = |&(address, at): &_| address == from && now.since(at) < REPLY_TIMEOUT;
        let is_selected = self.selected.is_some_and(|it| it.address == from);
        if is_selected || self.learned.iter().any(is_recent) {
            return false;
        }
        if self.learned.len() == MAX_LEARNED {
            self.learned.remove(0);
        }
        self.learned.push((from, now));
        self.probe_by(now + RETRY_DELAY);
        true
    }

    /// Runs the timers. `uses_udp` is whether the pair sends ESP in UDP, and `max_delay` limits the
    /// time between unanswered rounds.
    pub fn advance(
        &mut self,
        now: Instant,
        uses_udp: bool,
        compares_families: bool,
        max_delay: Duration,
    ) -> Round {
        if let Some((selection, _)) = self.challenger.take_if(|(_, at)| *at <= now) {
            // One reply may be the last of an agent that has stopped. Its kernel would keep using
            // IPv4, and this node would drop that traffic.
            let leaves_ipv4 = self.is_dual_stack
                && selection.is_direct_ipv6()
                && self.selected.is_some_and(|it| it.address.is_ipv4());
            if self.is_challenger_confirmed || !leaves_ipv4 {
                self.select(selection, now);
            }
        }
        if self.next_round.is_none_or(|at| at > now) {
            return Round::default();
        }
        let is_recheck = self.next_recheck <= now;
        if is_recheck {
            self.next_recheck = now + RECHECK_INTERVAL;
        }
        let unsolicited = uses_udp && self.misses == 0 && self.spreading.start_test(now);
        let tests_ipv4 = compares_families && self.awaits_ipv4();
        self.ipv4_rounds += u8::from(tests_ipv4 && self.misses == 0);
        let round = Round {
            selected: true,
            all_candidates: self.is_failing() || is_recheck || tests_ipv4,
            fallbacks: self.is_failing() && self.misses > 0,
            unsolicited,
            is_failing: self.is_failing(),
            has_just_failed: self.selected.is_some() && self.misses == 2 && !self.is_silent,
        };
        if round.has_just_failed {
            self.has_failed = true;
            self.punch.on_path_failed(now);
        }
        self.is_silent |= self.selected.is_some() && self.misses > 2;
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
        let is_selected = self.selected.is_some_and(|it| it.address == from);
        if is_selected && self.spreading.on_unsolicited_reply(now) {
            self.probe_by(now);
        }
    }

    /// Processes a reply. `keepalive` is the time until the next round if the reply confirms the
    /// selection, or `None` if a confirmed selection needs no further round.
    pub fn on_reply(
        &mut self,
        found: Selection,
        mut keepalive: Option<Duration>,
        compares_families: bool,
        now: Instant,
    ) {
        let current = self.selected;
        self.is_challenger_confirmed |= (self.challenger)
            .is_some_and(|(it, at)| it.address == found.address && at <= now + RETRY_DELAY);
        if current.is_some_and(|it| it.address == found.address) {
            self.selected = Some(found);
            (self.misses, self.challenger, self.last_reply) = (0, None, Some(now));
            self.is_silent = false;
            self.fallback.on_udp_reply();
            if compares_families && self.awaits_ipv4() {
                keepalive = Some(RETRY_DELAY);
            } else if self.is_ipv6_only() {
                keepalive = keepalive.or(Some(RECHECK_INTERVAL));
            }
            // A round that is already due reports a change of the pair's status.
            let due = self.next_round.filter(|at| *at <= now);
            self.next_round = due.or(keepalive.map(|interval| now + interval));
        } else if current.map_or(!found.is_translated, |it| {
            found.is_better_than(it, self.is_dual_stack)
        }) {
            self.select(found, now);
            self.last_reply = Some(now);
            self.fallback.on_udp_reply();
            if keepalive.is_none() && !compares_families {
                self.next_round = None;
            }
        } else if self.challenger.is_none()
            && (self.last_reply).is_none_or(|at| now.since(at) >= RETRY_DELAY)
        {
            self.challenger = Some((found, now + SWITCH_DELAY));
            self.is_challenger_confirmed = false;
            self.misses = self.misses.min(1);
            self.probe_by(now);
        } else if let Some((best, _)) = &mut self.challenger
            && found.is_better_than(*best, self.is_dual_stack)
        {
            *best = found;
        }
    }

    fn select(&mut self, selection: Selection, now: Instant) {
        // An IPv6 address replaces another selection only if IPv4 has no path.
        let is_ipv4_ruled_out = self.selected.replace(selection).is_some() && self.is_dual_stack;
        self.ipv4_rounds = ROUNDS_UNTIL_IPV6 * u8::from(is_ipv4_ruled_out);
        self.is_silent = false;
        (self.is_unreachable, self.challenger, self.misses) = (false, None, 0);
        self.spreading.on_address_selected(now);
        self.next_round = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_does_not_postpone_a_round_that_is_due() {
        let at = |millis| Instant::from_start(Duration::from_millis(millis));
        let found = Selection {
            address: ([192, 0, 2, 2], 7790).into(),
            is_translated: false,
            avoids_uplink: false,
        };
        let mut search = PeerSearch::new(at(0));
        search.on_reply(found, Some(RECHECK_INTERVAL), false, at(0));
        search.advance(at(0), true, false, RECHECK_INTERVAL);
        search.on_unsolicited_reply(found.address, at(1));
        search.on_reply(found, Some(RECHECK_INTERVAL), false, at(1));
        assert_eq!(search.deadline(), Some(at(1)));
    }

    #[test]
    fn last_reply_of_a_stopping_agent_does_not_move_the_tunnels_to_ipv6() {
        let at = |millis| Instant::from_start(Duration::from_millis(millis));
        let [v4, v6] = ["192.0.2.2:7790", "[2001:db8::2]:7790"].map(|it| Selection {
            address: it.parse().unwrap(),
            is_translated: false,
            avoids_uplink: false,
        });
        for (replies, is_ipv6_only) in [(&[5000][..], false), (&[5000, 5501], true)] {
            let mut search = PeerSearch::new(at(0));
            search.is_dual_stack = true;
            search.on_reply(v4, None, true, at(0));
            for millis in replies {
                search.on_reply(v6, None, true, at(*millis));
            }
            search.advance(at(6000), false, true, RECHECK_INTERVAL);
            assert_eq!(search.is_ipv6_only(), is_ipv6_only);
        }
    }
}
