//! Negotiates with one peer whether each SA lane gets its own UDP source port.
//!
//! [`Spreading`](crate::spreading::Spreading) decides what a busy pair requests. The pair can follow
//! a request only if both nodes accept unsolicited UDP, which a probe from a temporary port tests.

use std::time::Duration;

use overlay_ebpf::abi::LanePorts;
use overlay_primitives::time::Instant;

use super::{
    PeerRoute, RouteReason, SpreadRequest, Transport, TransportPolicy, message::PairStatus,
};
use crate::probe::EspEvent;

/// A pair that uses UDP only for throughput returns to native ESP after this many lost probes.
const MISSES_UNTIL_ESP: u32 = 3;
/// A peer counts as closed to unsolicited requests after this many got no reply.
const MAX_UNSOLICITED_MISSES: u32 = 3;
/// The interval at which a pair in UDP repeats the test with unsolicited requests.
const RETEST_INTERVAL: Duration = Duration::from_secs(60);

/// The requests of both nodes of a pair, and the results of their unsolicited probes.
#[derive(Debug, Default)]
pub(super) struct SpreadNegotiation {
    own_request: SpreadRequest,
    peer_request: SpreadRequest,
    /// Whether the path has failed while a request for UDP was in effect. The requests are then
    /// ignored until both have been withdrawn.
    has_failed: bool,
    peer_is_open: bool,
    self_is_open: bool,
    next_unsolicited: Instant,
    unsolicited_misses: u32,
}

impl SpreadNegotiation {
    pub fn restored(route: PeerRoute) -> Self {
        let is_open = route.transport == Transport::Udp && route.spreads_lanes;
        Self {
            peer_request: SpreadRequest {
                wants_udp: route.reason == RouteReason::Throughput,
                ..SpreadRequest::default()
            },
            peer_is_open: is_open,
            self_is_open: is_open,
            ..Self::default()
        }
    }

    /// Whether the peer has answered an unsolicited request of this node.
    pub const fn peer_is_open(&self) -> bool {
        self.peer_is_open
    }

    /// Whether this node has answered an unsolicited request of the peer.
    pub const fn self_is_open(&self) -> bool {
        self.self_is_open
    }

    pub const fn can_spread(&self) -> bool {
        self.peer_is_open && self.self_is_open
    }

    /// Returns the source ports that the peer has requested.
    pub const fn requested_ports(&self) -> LanePorts {
        self.peer_request.ports
    }

    /// Whether a request of either node for UDP is in effect.
    pub fn wants_udp(&self, policy: TransportPolicy) -> bool {
        self.is_udp_requested() && self.may_use_udp(policy)
    }

    const fn is_udp_requested(&self) -> bool {
        self.own_request.wants_udp || self.peer_request.wants_udp
    }

    fn may_use_udp(&self, policy: TransportPolicy) -> bool {
        policy == TransportPolicy::Auto && !self.has_failed
    }

    /// Returns the request that this node sends to the peer.
    pub fn request(&self, policy: TransportPolicy) -> SpreadRequest {
        SpreadRequest {
            wants_udp: self.own_request.wants_udp && self.may_use_udp(policy),
            ..self.own_request
        }
    }

    /// Returns whether the request has changed.
    pub fn set_request(&mut self, request: SpreadRequest) -> bool {
        let before = std::mem::replace(&mut self.own_request, request);
        self.has_failed &= self.is_udp_requested();
        before != request
    }

    pub fn on_peer_status(&mut self, status: PairStatus) {
        self.self_is_open = status.receiver_is_open;
        self.peer_request = status.spread;
        self.has_failed &= self.is_udp_requested();
    }

    /// `uses_esp` is whether the pair currently uses native ESP.
    pub fn on_event(&mut self, event: EspEvent, uses_esp: bool) {
        let is_lost = matches!(event, EspEvent::Missed { misses } if misses >= MISSES_UNTIL_ESP);
        self.has_failed |= is_lost && !uses_esp && self.is_udp_requested();
    }

    /// Returns whether an unsolicited request is due, and counts it as unanswered until its reply.
    pub fn start_test(&mut self, now: Instant) -> bool {
        if self.next_unsolicited > now {
            return false;
        }
        self.unsolicited_misses += 1;
        if self.unsolicited_misses > MAX_UNSOLICITED_MISSES {
            self.peer_is_open = false;
            self.next_unsolicited = now + RETEST_INTERVAL;
        }
        true
    }

    /// Returns whether the peer counted as closed until now.
    pub fn on_unsolicited_reply(&mut self, now: Instant) -> bool {
        self.unsolicited_misses = 0;
        self.next_unsolicited = now + RETEST_INTERVAL;
        !std::mem::replace(&mut self.peer_is_open, true)
    }

    /// Restarts the test, because its result applies only to the peer's previous address.
    pub const fn on_address_selected(&mut self, now: Instant) {
        (self.peer_is_open, self.unsolicited_misses) = (false, 0);
        self.next_unsolicited = now;
    }
}
