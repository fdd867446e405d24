//! Runs the timers of the searches, and decides which addresses each round probes.

use std::time::Duration;

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

use super::Traversal;
use crate::traversal::{message::ProbeKind, punch::Punch};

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
        let deadlines = [self.searches.deadline(), self.relays.deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Sets the time since the Unix epoch, by which two hidden nodes synchronize their attempts.
    pub const fn set_wall_clock(&mut self, wall: Duration, now: Instant) {
        self.wall_offset = wall.saturating_sub(now.since_start());
    }

    /// Sends the requests that are due. `is_up` returns whether gossip reports a node as up.
    pub fn advance(&mut self, now: Instant, is_up: impl Fn(&NodeId) -> bool) {
        for node in self.searches.due(now) {
            let has_manager = self.members.managers().iter().any(&is_up);
            self.run_round(node, now, is_up(&node), has_manager);
            self.with_relays(|relays, context| relays.check_need(node, now, context));
        }
        for node in self.relays.due(now) {
            self.run_relay_round(node, now);
        }
    }

    fn run_round(&mut self, node: NodeId, now: Instant, is_up: bool, has_manager: bool) {
        // A pair tests whether both nodes accept unsolicited UDP before it spreads its lanes.
        let uses_udp =
            self.table.uses_udp(&node) || self.searches.wants_to_spread(&node, self.policy);
        let max_delay = self.max_retry_delay(&node);
        let row = self.book.announced().get(&node);
        let involves_nat = row.is_some() || !self.own.row().is_empty();
        // Neither node of a hidden pair is known to accept unsolicited datagrams.
        let is_hidden_pair =
            self.own.may_be_hidden(&self.members) && row.is_some_and(|it| it.is_hidden);
        // The peer's agent is not running. If no manager is up either, this node may be the one that
        // is cut off.
        let waits_for_peer = !is_up && has_manager;
        let wall = self.wall_offset + now.since_start();
        let compares_families = self.compares_families(&node);
        let result = self.update_search(node, |search| {
            if is_hidden_pair && is_up && search.punch.is_overdue(now) {
                search.drop_silent_selection();
            }
            let round = search.advance(now, uses_udp, compares_families, max_delay);
            search.check_reachable(now, involves_nat && is_up);
            let (punch, next_step) = match is_hidden_pair {
                true => search
                    .punch
                    .plan_round(round.is_failing, waits_for_peer, wall, now),
                false => (Punch::Send, None),
            };
            if let Some(at) = next_step {
                search.probe_by(at);
            }
            (round, punch, search.selected.map(|it| it.address))
        });
        let Some((round, punch, selected)) = result else {
            return;
        };
        if round.is_failing {
            self.book
                .refresh_names(&node, &self.members, round.fallbacks, now);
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
                    _ if self.book.is_host_address(&node, to, &self.members) => None,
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
            for node in self.members.managers() | self.relays.allowed() {
                self.update_search(node, |search| search.probe_by(now));
            }
        }
    }

    /// Whether a pair of dual-stack nodes tests both families. A cluster without NAT does that only
    /// after a failure.
    pub(super) fn compares_families(&self, node: &NodeId) -> bool {
        let search = self.searches.get(node);
        search.is_some_and(|it| {
            it.is_dual_stack
                && (it.has_failed
                    || self.has_address_rows()
                    || self.searches.uses_other_family(node, &self.members))
        })
    }

    /// Returns the time between two rounds while `node` responds, or `None` if it needs no more.
    pub(super) fn keepalive(&self, node: &NodeId, uses_udp: bool) -> Option<Duration> {
        let (active, members) = (count(self.active.len()), count(self.members.all().len()));
        let wants_to_spread = self.searches.wants_to_spread(node, self.policy);
        Some(match (uses_udp, self.is_active(node)) {
            _ if wants_to_spread && !self.table.uses_udp(node) => SPREADING_RETRY_DELAY,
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
        self.active.contains(node) || self.relays.is_needed(node)
    }

    /// Whether this node may know another address or a relay through which to find `node`.
    fn may_move(&self, node: &NodeId) -> bool {
        self.watches_paths() || (self.members.is_manager(node) && self.book.has_join_hosts())
    }

    /// Returns the longest time between two rounds while `node` does not respond.
    fn max_retry_delay(&self, node: &NodeId) -> Duration {
        match self.members.is_manager(node) && self.may_move(node) {
            true => ACTIVE_KEEPALIVE,
            false => self.udp_keepalive(node),
        }
    }
}
