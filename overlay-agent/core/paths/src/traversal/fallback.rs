//! Decides when a pair without NAT leaves native ESP for UDP, and when it returns.

use std::time::Duration;

use overlay_primitives::time::Instant;

use super::{RouteReason, SpreadRequest, TransportPolicy, message::PairStatus};
use crate::probe::EspEvent;

/// ESP counts as blocked after this many consecutive lost probes, each of which was sent while the
/// peer's agent responded over UDP. An agent that is down or restarting causes no switch.
const MISSES_UNTIL_UDP: u32 = 3;
/// A pair that uses UDP only for throughput returns to native ESP after this many lost probes.
const MISSES_UNTIL_ESP: u32 = 3;
/// The number of consecutive replies in native ESP after which the pair returns to it.
const REPLIES_UNTIL_ESP: u32 = 3;
/// How long route probes report to the peer that this node has found ESP blocked.
const ANNOUNCEMENT_PERIOD: Duration = Duration::from_secs(5);
/// The time for which lost probes show that ESP in UDP does not work either.
const OUTAGE_MEMORY: Duration = Duration::from_secs(8);

#[derive(Debug, Default)]
pub(super) struct Fallback {
    is_blocked: bool,
    peer_forces_udp: bool,
    own_request: SpreadRequest,
    pub peer_request: SpreadRequest,
    /// Whether the path has failed while a request for UDP was in effect. The requests are then
    /// ignored until both have been withdrawn.
    has_spreading_failed: bool,
    misses: u32,
    /// Whether the peer has responded over UDP since the latest lost probe.
    has_udp_reply: bool,
    esp_replies: u32,
    announce_until: Instant,
    outage_until: Instant,
}

impl Fallback {
    pub fn restored(reason: RouteReason) -> Self {
        Self {
            is_blocked: reason == RouteReason::EspBlocked,
            peer_forces_udp: reason == RouteReason::PeerRequest,
            peer_request: SpreadRequest {
                wants_udp: reason == RouteReason::Throughput,
                ..SpreadRequest::default()
            },
            ..Self::default()
        }
    }

    /// Returns why the pair uses UDP, or `None` if it uses native ESP.
    pub const fn reason(&self, policy: TransportPolicy) -> Option<RouteReason> {
        match policy {
            TransportPolicy::Udp => Some(RouteReason::Forced),
            TransportPolicy::Auto if self.peer_forces_udp => Some(RouteReason::PeerRequest),
            TransportPolicy::Auto if self.is_blocked => Some(RouteReason::EspBlocked),
            TransportPolicy::Auto if self.is_udp_wanted() && !self.has_spreading_failed => {
                Some(RouteReason::Throughput)
            }
            TransportPolicy::Auto | TransportPolicy::Esp => None,
        }
    }

    const fn is_udp_wanted(&self) -> bool {
        self.own_request.wants_udp || self.peer_request.wants_udp
    }

    /// Returns the request that this node sends to the peer.
    pub fn request(&self, policy: TransportPolicy) -> SpreadRequest {
        let is_allowed = policy == TransportPolicy::Auto && !self.has_spreading_failed;
        SpreadRequest {
            wants_udp: self.own_request.wants_udp && is_allowed,
            ..self.own_request
        }
    }

    /// Returns whether the request has changed.
    pub fn set_request(&mut self, request: SpreadRequest) -> bool {
        let before = std::mem::replace(&mut self.own_request, request);
        self.has_spreading_failed &= self.is_udp_wanted();
        before != request
    }

    pub fn has_just_found_esp_blocked(&self, now: Instant) -> bool {
        self.is_blocked && now < self.announce_until
    }

    pub const fn on_udp_reply(&mut self) {
        self.has_udp_reply = true;
    }

    /// Discards the lost probes so far, which the restart of the peer's agent explains.
    pub const fn on_peer_restart(&mut self) {
        self.misses = 0;
    }

    pub fn on_peer_status(&mut self, status: PairStatus) {
        self.peer_forces_udp = status.forces_udp && !status.spread.wants_udp;
        self.peer_request = status.spread;
        self.has_spreading_failed &= self.is_udp_wanted();
        if status.found_esp_blocked {
            (self.is_blocked, self.esp_replies) = (true, 0);
        }
    }

    /// `uses_esp` is whether the pair currently uses native ESP.
    pub fn on_event(&mut self, event: EspEvent, uses_esp: bool, now: Instant) {
        match event {
            EspEvent::Missed { misses } if uses_esp => {
                let has_reply = std::mem::take(&mut self.has_udp_reply);
                self.misses = if misses > 1 && has_reply {
                    self.misses + 1
                } else {
                    0
                };
                if self.misses >= MISSES_UNTIL_UDP {
                    (self.is_blocked, self.misses, self.esp_replies) = (true, 0, 0);
                    self.announce_until = now + ANNOUNCEMENT_PERIOD;
                }
            }
            EspEvent::Missed { misses } => {
                self.has_spreading_failed |= misses >= MISSES_UNTIL_ESP && self.is_udp_wanted();
                if misses > 1 {
                    self.outage_until = now + OUTAGE_MEMORY;
                }
            }
            EspEvent::TrialLost => self.esp_replies = 0,
            EspEvent::TrialAnswered => {
                self.esp_replies += 1;
                if self.esp_replies >= REPLIES_UNTIL_ESP || now < self.outage_until {
                    self.is_blocked = false;
                }
            }
        }
    }
}
