//! Decides when a pair without NAT leaves native ESP for UDP, and when it returns.

use std::time::Duration;

use overlay_primitives::time::Instant;

use super::{RouteReason, TransportPolicy, message::PairStatus};
use crate::probe::EspEvent;

/// ESP counts as blocked after this many consecutive lost probes, each of which was sent while the
/// peer's agent responded over UDP. An agent that is down or restarting causes no switch.
const MISSES_UNTIL_UDP: u32 = 3;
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
            ..Self::default()
        }
    }

    /// Returns why the pair must use UDP, or `None` if it may use native ESP.
    pub const fn reason(&self, policy: TransportPolicy) -> Option<RouteReason> {
        match policy {
            TransportPolicy::Udp => Some(RouteReason::Forced),
            TransportPolicy::Auto if self.peer_forces_udp => Some(RouteReason::PeerRequest),
            TransportPolicy::Auto if self.is_blocked => Some(RouteReason::EspBlocked),
            TransportPolicy::Auto | TransportPolicy::Esp => None,
        }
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
