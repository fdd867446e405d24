//! Runs the timers of the searches, and decides which addresses each round probes.

use std::time::Duration;

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

use super::Traversal;
use crate::traversal::{
    message::ProbeKind,
    punch::{self, GIVE_UP_AFTER, Punch},
};

/// The keepalive interval to a peer that shares a network with this node. It bounds the time until
/// the pair notices that its path has changed.
const ACTIVE_KEEPALIVE: Duration = Duration::from_secs(4);
/// The keepalive interval to other peers. Linux forgets an idle UDP mapping after 30 s.
const IDLE_KEEPALIVE: Duration = Duration::from_secs(20);
/// The keepalive interval is at least this long per active peer, which bounds their total rate.
const KEEPALIVE_SPACING: Duration = Duration::from_millis(4);
/// Like [`KEEPALIVE_SPACING`], for the pairs in native ESP. They have no mapping to keep alive, and
/// the probes on their data path also notice a failure.
const ESP_KEEPALIVE_SPACING: Duration = Duration::from_millis(100);

/// The time between two rounds until a pair has followed a request to spread its lanes. The
/// saturated CPU that caused the request also drops probes.
const SPREADING_RETRY_DELAY: Duration = Duration::from_millis(300);

fn count(peers: usize) -> u32 {
    u32::try_from(peers).unwrap_or(u32::MAX)
}

impl Traversal {
    /// Returns the time at which [`Self::advance`] must be called.
    pub fn deadline(&self) -> Option<Instant> {
        let first = [self.timers.first(), self.relays.timers.first()];
        first.into_iter().flatten().map(|(at, _)| *at).min()
    }

    /// Sets the time since the Unix epoch, by which two hidden nodes synchronize their attempts.
    pub const fn set_wall_clock(&mut self, wall: Duration, now: Instant) {
        self.wall_offset = wall.saturating_sub(now.since_start());
    }

    /// Sends the requests that are due. `is_up` returns whether gossip reports a node as up.
    pub fn advance(&mut self, now: Instant, is_up: impl Fn(&NodeId) -> bool) {
        let due = self.timers.iter().take_while(|(at, _)| *at <= now);
        for node in Vec::from_iter(due.map(|(_, node)| *node)) {
            let has_manager = self.managers.iter().any(&is_up);
            self.run_round(node, now, is_up(&node), has_manager);
            self.check_relay_need(node, now);
        }
        self.run_relay_rounds(now);
    }

    fn run_round(&mut self, node: NodeId, now: Instant, is_up: bool, has_manager: bool) {
        // A pair tests whether both nodes accept unsolicited UDP before it spreads its lanes.
        let uses_udp = self.uses_udp(&node) || self.wants_to_spread(&node);
        let max_delay = self.max_retry_delay(&node);
        let involves_nat = self.announced.contains_key(&node) || !self.own_row.is_empty();
        let (is_hidden_pair, wall) = (self.is_hidden_pair(&node), self.wall_offset);
        let compares_families = self.compares_families(&node);
        let result = self.update_search(node, |search| {
            if is_hidden_pair && is_up && now.since(search.attempt_start) >= GIVE_UP_AFTER {
                search.drop_silent_selection();
            }
            let round = search.advance(now, uses_udp, compares_families, max_delay);
            search.check_reachable(now, involves_nat && is_up);
            let punch = match (is_hidden_pair, round.is_failing) {
                (false, _) => Punch::Send,
                // A pair with a path needs no hole, and an uncoordinated probe can occupy the port.
                (true, false) => Punch::Pause,
                (true, true) => {
                    // The peer's agent is not running. If no manager is up either, this node may
                    // be the one that is cut off.
                    let waits_for_peer = !is_up && has_manager;
                    if waits_for_peer {
                        search.attempt_start = now;
                    }
                    let elapsed = now.since(search.attempt_start);
                    let (punch, next) = punch::step(elapsed, wall + now.since_start());
                    if let Some(next) = next.filter(|_| !waits_for_peer) {
                        search.probe_by(now + next);
                    }
                    punch
                }
            };
            (round, punch, search.selected.map(|it| it.address))
        });
        let Some((round, punch, selected)) = result else {
            return;
        };
        if round.is_failing {
            self.refresh_names(&node, round.fallbacks, now);
        }
        if let Some(to) = selected.filter(|_| round.selected) {
            self.send_request(node, to, ProbeKind::Request, None, now);
        }
        if let Some(to) = selected.filter(|_| round.unsolicited) {
            self.send_request(node, to, ProbeKind::UnsolicitedRequest, None, now);
        }
        if round.all_candidates {
            let candidates = self.candidates(&node, round.fallbacks).into_iter();
            for to in candidates.filter(|it| Some(*it) != selected) {
                let hop_limit = match punch {
                    _ if self.is_host_address(&node, to) => None,
                    Punch::Send => None,
                    Punch::Open { hop_limit } => Some(hop_limit),
                    Punch::Pause => continue,
                };
                self.send_request(node, to, ProbeKind::Request, hop_limit, now);
            }
        }
        if round.has_just_failed && self.active.contains(&node) {
            self.check_own_address(now);
        }
    }

    /// Probes the managers and the relays, whose replies reveal whether this node has a new public address.
    fn check_own_address(&mut self, now: Instant) {
        if self.next_own_check <= now {
            self.next_own_check = now + ACTIVE_KEEPALIVE;
            for node in &self.managers | &self.relays.allowed {
                self.update_search(node, |search| search.probe_by(now));
            }
        }
    }

    /// Whether neither this node nor `node` is known to accept unsolicited datagrams.
    pub(super) fn is_hidden_pair(&self, node: &NodeId) -> bool {
        self.may_be_hidden() && self.announced.get(node).is_some_and(|row| row.is_hidden)
    }

    /// Whether a pair of dual-stack nodes tests both families. A cluster without NAT does that only
    /// after a failure.
    pub(super) fn compares_families(&self, node: &NodeId) -> bool {
        let search = self.searches.get(node);
        search.is_some_and(|it| {
            it.is_dual_stack
                && (it.has_failed || self.has_address_rows() || self.uses_other_family(node))
        })
    }

    /// Returns the time between two rounds while `node` responds, or `None` if it needs no more.
    pub(super) fn keepalive(&self, node: &NodeId, uses_udp: bool) -> Option<Duration> {
        let (active, members) = (count(self.active.len()), count(self.members.len()));
        Some(match (uses_udp, self.is_active(node)) {
            _ if self.wants_to_spread(node) && !self.uses_udp(node) => SPREADING_RETRY_DELAY,
            (true, _) => self.udp_keepalive(node),
            // Between sites, a private address stops working when a VPN ends.
            (false, _) if !self.may_move(node) => return None,
            (false, true) => (ESP_KEEPALIVE_SPACING * active).max(ACTIVE_KEEPALIVE),
            (false, false) => (ESP_KEEPALIVE_SPACING * members).max(IDLE_KEEPALIVE),
        })
    }

    pub(super) fn udp_keepalive(&self, node: &NodeId) -> Duration {
        let spaced = KEEPALIVE_SPACING * count(self.active.len());
        match self.is_active(node) {
            true => spaced.clamp(ACTIVE_KEEPALIVE, IDLE_KEEPALIVE),
            false => IDLE_KEEPALIVE,
        }
    }

    /// Whether container traffic may depend on the path to `node`.
    fn is_active(&self, node: &NodeId) -> bool {
        self.active.contains(node)
            || (self.relays.allowed.contains(node) && !self.relays.searches.is_empty())
    }

    /// Whether this node may know another address or a relay through which to find `node`.
    fn may_move(&self, node: &NodeId) -> bool {
        self.watches_paths() || (self.managers.contains(node) && !self.join_hosts.is_empty())
    }

    /// Returns the longest time between two rounds while `node` does not respond.
    fn max_retry_delay(&self, node: &NodeId) -> Duration {
        match self.managers.contains(node) && self.may_move(node) {
            true => ACTIVE_KEEPALIVE,
            false => self.udp_keepalive(node),
        }
    }
}
