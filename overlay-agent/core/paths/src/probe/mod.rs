//! Schedules probes on the data path, and derives reachability, loss, latency and path MTU from the
//! replies.
//!
//! Nodes that share a network send ICMP echo requests between their hidden endpoints
//! ([`overlay_dataplane::probes`]). The caller invokes [`Prober::advance`] every [`TICK_INTERVAL`],
//! sends the returned [`Probe`]s, and passes in the replies.
//!
//! All probes share a bandwidth budget, so a node's probe traffic does not grow with the cluster.
//! Unresponsive peers have priority, so a blocked path is detected within 30 seconds in both small
//! and large clusters.

pub mod cause;
pub mod echo;
mod esp_trials;
mod path;
pub mod quick;
mod table;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_ebpf::{
    abi::{PeerIndex, UdpPath},
    packet::mtu::{Encapsulation, Family, outer_len},
};

pub use self::{
    esp_trials::EspEvent,
    path::{PathReport, SMALL_PROBE_SIZE},
};
use self::{
    esp_trials::EspTrials,
    path::{PathState, TICK_TOLERANCE, Urgency},
    table::PathTable,
};
pub use overlay_dataplane::path::{PathId, PathKind};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

/// The time between two calls of [`Prober::advance`].
pub const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// A probe counts as lost if no reply arrives within this time. A late reply still marks the path
/// as reachable.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two calls of [`Prober::update_counters`].
pub const COUNTER_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which a reply or a received frame no longer shows that the node reaches a peer.
const MAX_SILENCE: Duration = Duration::from_secs(30);

/// The budget for this node's probes, in bytes per second on the wire. Total probe traffic is four
/// times as much, because of the replies and the peers' own probes.
const TOTAL_BYTE_RATE: u32 = 200;
/// The part of [`TOTAL_BYTE_RATE`] that is used for small (reachability) probes when there are many
/// peers.
const SMALL_BYTE_RATE: u32 = 150;
/// Large (MTU) probes get a budget of at least this many bytes per second divided by the number of
/// paths. A node with few paths thus finds their MTU quickly. Until then, containers lose large
/// packets.
const MTU_SEARCH_BYTE_RATE: u32 = 2000;
/// The burst capacity of the budget for small probes, in bytes. It allows many paths that fail
/// simultaneously to be probed quickly.
const SMALL_BURST_BYTES: u32 = 12_000;
/// The burst capacity of the budget for large (MTU) probes, in bytes.
const LARGE_BURST_BYTES: u32 = 4000;

/// An echo request to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    pub path: PathId,
    pub sequence: u16,
    /// The size of the IP packet in bytes.
    pub size: u32,
}

impl Probe {
    /// Estimates the probe's size on the wire in bytes, assuming an IPv4 underlay over Ethernet.
    fn wire_size(&self) -> u32 {
        let carrier = Encapsulation::new(self.path.kind == PathKind::Encrypted, 0);
        14 + outer_len(self.size, Family::V4, carrier)
    }
}

/// The number of frames exchanged with a peer since the BPF programs were loaded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficCounters {
    pub sent: u64,
    pub received: u64,
}

/// The recent traffic between this node and a peer.
#[derive(Debug, Clone, Copy, Default)]
struct PeerActivity {
    traffic: TrafficCounters,
    /// The number of probes sent to the peer since `traffic` was last updated.
    probes_sent: u64,
    /// When the receive counter was last seen to increase.
    last_received: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct SentProbe {
    probe: Probe,
    at: Instant,
    /// Whether the probe tests native ESP to a peer whose traffic uses UDP.
    is_trial: bool,
}

/// Schedules a node's probes and tracks the state of each path.
#[derive(Debug)]
pub struct Prober {
    paths: PathTable,
    /// The argument of the last call to [`Self::set_paths`].
    endpoint_mtus: SharedMap<PathId, u32>,
    peers: BTreeMap<PeerIndex, PeerActivity>,
    /// The probes that are awaiting a reply, keyed by sequence number.
    in_flight: BTreeMap<u16, SentProbe>,
    sequence: u16,
    small_budget: ByteBudget,
    large_budget: ByteBudget,
    last_tick: Option<Instant>,
    /// When the latest reply arrived, on any path.
    last_reply: Option<Instant>,
    trials: EspTrials,
    esp_events: Vec<(PeerIndex, EspEvent)>,
}

/// A token bucket that limits the bytes sent as probes.
#[derive(Debug, Clone, Copy)]
struct ByteBudget {
    bytes: i64,
    capacity: u32,
}

impl Default for Prober {
    fn default() -> Self {
        Self {
            paths: PathTable::default(),
            endpoint_mtus: SharedMap::new(),
            peers: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sequence: 0,
            small_budget: ByteBudget::full(SMALL_BURST_BYTES),
            large_budget: ByteBudget::full(LARGE_BURST_BYTES),
            last_tick: None,
            last_reply: None,
            trials: EspTrials::default(),
            esp_events: Vec::new(),
        }
    }
}

impl ByteBudget {
    fn full(capacity: u32) -> Self {
        Self {
            bytes: capacity.into(),
            capacity,
        }
    }

    fn refill(&mut self, rate: u32, elapsed: Duration) {
        let bytes = u128::from(rate) * elapsed.as_millis() / 1000;
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.bytes = self.bytes.saturating_add(bytes).min(self.capacity.into());
    }

    /// Deducts `bytes` if the balance exceeds `reserve`, and returns whether it did. A large packet
    /// may make the balance negative.
    fn try_consume(&mut self, bytes: u32, reserve: u32) -> bool {
        let is_available = self.bytes > i64::from(reserve);
        if is_available {
            self.bytes -= i64::from(bytes);
        }
        is_available
    }
}

impl Prober {
    /// Replaces the set of paths to probe. Each path maps to the MTU of its endpoints in bytes.
    /// Paths that were already being probed keep their state.
    pub fn set_paths(&mut self, now: Instant, paths: &SharedMap<PathId, u32>) {
        let old = std::mem::replace(&mut self.endpoint_mtus, paths.clone());
        let mut has_removed = false;
        for change in old.diff(paths) {
            let path = *change.key;
            if let Some(&mtu) = change.new {
                self.paths.add(path, PathState::new(now, mtu));
                self.paths.update(path, |it| it.set_endpoint_mtu(now, mtu));
                self.peers.entry(path.peer).or_default();
                continue;
            }
            has_removed = true;
            self.paths.remove(path);
            if paths.group(path.peer, |it| it.peer).next().is_none() {
                self.peers.remove(&path.peer);
            }
        }
        if has_removed {
            (self.in_flight).retain(|_, sent| paths.contains_key(&sent.probe.path));
        }
    }

    /// Discards the probes that were lost while the agent of `peer` was down. They are no evidence
    /// of a blocked path.
    pub fn handle_peer_return(&mut self, now: Instant, peer: PeerIndex) {
        (self.in_flight).retain(|_, sent| sent.probe.path.peer != peer);
        for kind in PathKind::ALL {
            (self.paths).update(PathId { peer, kind }, |it| it.forget_outage(now));
        }
    }

    /// Whether there are no paths to probe.
    pub fn is_idle(&self) -> bool {
        self.paths.states().is_empty()
    }

    /// Updates the frame counters of each peer. If containers have sent to a peer but nothing was
    /// received from it, the peer is probed immediately. Returns those peers.
    pub fn update_counters(
        &mut self,
        now: Instant,
        traffic: impl IntoIterator<Item = (PeerIndex, TrafficCounters)>,
    ) -> Vec<PeerIndex> {
        let mut unresponsive = Vec::new();
        for (peer, traffic) in traffic {
            let Some(activity) = self.peers.get_mut(&peer) else {
                continue;
            };
            let before = std::mem::replace(&mut activity.traffic, traffic);
            let probes = std::mem::take(&mut activity.probes_sent);
            if traffic.received > before.received {
                activity.last_received = Some(now);
                continue;
            }
            // The subtraction saturates, because the counters are reset when the BPF programs are
            // reloaded.
            if traffic.sent.saturating_sub(before.sent) > probes
                && before != TrafficCounters::default()
            {
                unresponsive.push(peer);
                for kind in PathKind::ALL {
                    self.paths
                        .update(PathId { peer, kind }, |it| it.mark_suspect(now));
                }
            }
        }
        unresponsive
    }

    /// Expires the probes that have timed out, and returns the probes to send now.
    pub fn advance(&mut self, now: Instant) -> Vec<Probe> {
        let expired: Vec<u16> = self
            .in_flight
            .iter()
            .filter(|(_, sent)| now.since(sent.at) + TICK_TOLERANCE >= REPLY_TIMEOUT)
            .map(|(sequence, _)| *sequence)
            .collect();
        for sequence in expired {
            if let Some(sent) = self.in_flight.remove(&sequence) {
                self.on_timeout(now, sent);
            }
        }
        let elapsed = self.last_tick.map_or(Duration::ZERO, |at| now.since(at));
        self.last_tick = Some(now);
        let paths = u32::try_from(self.paths.states().len()).unwrap_or(u32::MAX);
        // A small cluster needs less of the budget for small probes. The remainder speeds up path
        // MTU discovery.
        let small = SMALL_BYTE_RATE.min(paths.saturating_mul(15));
        self.small_budget.refill(SMALL_BYTE_RATE, elapsed);
        let large = (TOTAL_BYTE_RATE - small).max(MTU_SEARCH_BYTE_RATE / paths.max(1));
        self.large_budget.refill(large, elapsed);

        let mut probes = Vec::new();
        while let Some((urgency, path)) = self.paths.due_small_probe(now) {
            let probe = self.next_probe(path, SMALL_PROBE_SIZE);
            // Routine probes must leave half of the burst capacity for suspect paths.
            let reserve = match urgency {
                Urgency::Suspect { .. } => 0,
                Urgency::New | Urgency::Regular => SMALL_BURST_BYTES / 2,
            };
            if !self.small_budget.try_consume(probe.wire_size(), reserve) {
                break;
            }
            self.record_sent(now, probe);
            probes.push(probe);
        }
        if let Some((path, size)) = self.paths.due_mtu_probe(now) {
            let probe = self.next_probe(path, size);
            if self.large_budget.try_consume(probe.wire_size(), 0) {
                self.record_sent(now, probe);
                probes.push(probe);
            }
        }
        probes.extend(self.start_trial(now));
        probes
    }

    fn on_timeout(&mut self, now: Instant, sent: SentProbe) {
        let Probe { path, size, .. } = sent.probe;
        if sent.is_trial {
            return self.esp_events.push((path.peer, EspEvent::TrialLost));
        }
        (self.paths).update(path, |it| it.on_timeout(now, sent.at, size));
        if path.kind == PathKind::Encrypted
            && size == SMALL_PROBE_SIZE
            && let Some(state) = self.paths.states().get(&path)
        {
            let misses = state.misses();
            (self.esp_events).push((path.peer, EspEvent::Missed { misses }));
        }
    }

    fn start_trial(&mut self, now: Instant) -> Option<Probe> {
        let path = PathId {
            peer: self.trials.take_due(now)?,
            kind: PathKind::Encrypted,
        };
        self.paths.states().get(&path)?;
        let probe = self.next_probe(path, UdpPath::NATIVE_PROBE_LEN);
        self.track(now, probe, true);
        Some(probe)
    }

    /// Replaces the set of peers for which to test whether native ESP passes again.
    pub fn set_trial_peers(&mut self, now: Instant, peers: &BTreeSet<PeerIndex>) {
        self.trials.set_peers(now, peers);
    }

    /// Removes and returns the results that can change a peer's transport.
    pub fn take_esp_events(&mut self) -> Vec<(PeerIndex, EspEvent)> {
        std::mem::take(&mut self.esp_events)
    }

    fn next_probe(&self, path: PathId, size: u32) -> Probe {
        Probe {
            path,
            sequence: self.sequence.wrapping_add(1),
            size,
        }
    }

    fn record_sent(&mut self, now: Instant, probe: Probe) {
        self.paths
            .update(probe.path, |it| it.on_sent(now, probe.size));
        self.track(now, probe, false);
    }

    fn track(&mut self, at: Instant, probe: Probe, is_trial: bool) {
        self.sequence = probe.sequence;
        let sent = SentProbe {
            probe,
            at,
            is_trial,
        };
        self.in_flight.insert(probe.sequence, sent);
        if let Some(activity) = self.peers.get_mut(&probe.path.peer) {
            activity.probes_sent += 1;
        }
    }

    /// Processes an echo reply. A reply that matches no pending probe on `path` only marks the path
    /// as reachable. A reply on an unknown path is ignored.
    pub fn handle_reply(&mut self, now: Instant, path: PathId, sequence: u16) {
        if self.paths.states().contains_key(&path) {
            self.last_reply = Some(now);
        }
        let is_same_path = |sent: &SentProbe| sent.probe.path == path;
        match self.in_flight.get(&sequence).copied().filter(is_same_path) {
            Some(SentProbe { is_trial: true, .. }) => {
                self.in_flight.remove(&sequence);
                self.esp_events.push((path.peer, EspEvent::TrialAnswered));
            }
            Some(SentProbe { probe, at, .. }) => {
                self.in_flight.remove(&sequence);
                self.paths
                    .update(path, |it| it.on_reply(now, at, probe.size));
            }
            None => self.paths.update(path, |it| it.mark_reachable(now)),
        }
    }

    /// Returns the probe results for a path, or `None` if the path is not being probed.
    pub fn report(&self, path: PathId) -> Option<PathReport> {
        self.paths.states().get(&path).map(PathState::report)
    }

    pub fn reports(&self) -> impl Iterator<Item = (PathId, PathReport)> + '_ {
        self.paths
            .states()
            .iter()
            .map(|(id, path)| (*id, path.report()))
    }

    /// Returns the results of the paths that are unreachable or have a reduced MTU.
    pub fn faulty_reports(&self) -> impl Iterator<Item = (PathId, PathReport)> + '_ {
        self.paths.faulty().map(|(id, path)| (id, path.report()))
    }

    /// Whether any path works. In a large cluster, a path's result can be minutes old, so it counts
    /// only with a recent reply on any path. Recent frames from the path's peer count too, because
    /// many suspect paths can use up the budget for probes.
    pub fn reaches_any_peer(&self, now: Instant) -> bool {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now.since(at) <= MAX_SILENCE);
        self.reports().any(|(path, report)| {
            let received = self.peers.get(&path.peer).and_then(|it| it.last_received);
            report.reachable == Some(true) && (is_recent(self.last_reply) || is_recent(received))
        })
    }

    /// Whether frames from the peer still arrive on a path whose probes get no replies. If so, only
    /// the direction towards the peer is blocked.
    pub fn receives_from_peer(&self, now: Instant, path: PathId) -> bool {
        let other = PathKind::from_encrypted(path.kind == PathKind::Plain);
        let other = self.report(PathId {
            kind: other,
            ..path
        });
        // Frames are counted per peer, so they may have arrived over the peer's other path.
        if other.is_some_and(|other| other.reachable == Some(true)) {
            return false;
        }
        let since = self
            .paths
            .states()
            .get(&path)
            .and_then(PathState::outage_start);
        let activity = self
            .peers
            .get(&path.peer)
            .and_then(|activity| activity.last_received);
        let (Some(since), Some(activity)) = (since, activity) else {
            return false;
        };
        // Ignore the first counter poll after the outage started, because it may include frames
        // from before the outage.
        activity.since(since) > COUNTER_POLL_INTERVAL
            && now.since(activity) <= COUNTER_POLL_INTERVAL * 3
    }
}
