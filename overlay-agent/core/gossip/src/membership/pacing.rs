//! Replaces most SWIM probes with heartbeats while nothing in the cluster changes.
//!
//! Every node sends heartbeats to the next two members, its witnesses. The witnesses notice the
//! node's failure without probing. A node is *quiet* while the heartbeats of other members arrive
//! and the node has nothing to gossip. A quiet node probes rarely. If a heartbeat is missing, the
//! witness probes that member at once, and SWIM decides as usual.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

/// The number of members that receive a node's heartbeats, each at least every other second.
pub const WITNESSES: usize = 2;
/// A late heartbeat costs only a few probes, so the margin is small.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(2300);
/// How long a node probes at the full rate after a disturbance. It exceeds the suspicion timeout of
/// most clusters, and each membership update extends it.
const ALERT_TIME: Duration = Duration::from_secs(10);
/// The time between two probes of a quiet node.
const QUIET_PROBE_PERIOD: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// Whether all members watch the heartbeats that they receive.
    pub is_enabled: bool,
    /// The time by which each watched member must send its next heartbeat.
    deadlines: BTreeMap<NodeId, Instant>,
    /// The members whose heartbeat is overdue, and which have not been probed since.
    pub overdue: BTreeSet<NodeId>,
    is_alert: bool,
    pub disturbed_at: Instant,
    pub probed_at: Instant,
}

impl Pacing {
    pub fn on_heartbeat(&mut self, now: Instant, node: NodeId) {
        if self.is_enabled {
            self.deadlines.insert(node, now + HEARTBEAT_TIMEOUT);
            self.overdue.remove(&node);
        }
    }

    pub const fn disturb(&mut self, now: Instant) {
        (self.is_alert, self.disturbed_at) = (true, now);
    }

    /// `up` is the number of other members that are up.
    pub fn is_quiet(&self, up: usize) -> bool {
        let is_watching = self.deadlines.len() >= up.clamp(1, WITNESSES);
        self.is_enabled && is_watching && !self.is_alert && self.overdue.is_empty()
    }

    pub fn next_quiet_probe(&self) -> Instant {
        self.probed_at + QUIET_PROBE_PERIOD
    }

    pub fn next_timeout(&self) -> Option<Instant> {
        self.deadlines.values().min().copied()
    }

    pub fn handle_timeout(&mut self, now: Instant) {
        let overdue = self
            .deadlines
            .extract_if(.., |_, deadline| *deadline <= now);
        let overdue = Vec::from_iter(overdue.map(|(node, _)| node));
        if !overdue.is_empty() {
            self.disturb(now);
        }
        self.overdue.extend(overdue);
        self.is_alert &= now.since(self.disturbed_at) < ALERT_TIME;
    }
}
