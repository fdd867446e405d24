//! Probes on the data path: whom to ask when, and what the answers mean.
//!
//! Each pair of nodes that share a network ask each other by echo requests between hidden endpoints
//! ([`crate::dataplane::probes_sent`]). The caller sends the [`Probe`]s of [`Prober::advance`], which it calls
//! every [`TICK_INTERVAL`], and passes in the answers.
//!
//! All probes share a budget, so that a node of a large cluster costs no more than one of a small one. Peers
//! from which nothing comes back go first: a blocked path is named within half a minute in both.

pub mod cause;
pub mod echo;
mod path;
pub mod quick;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use overlay_ebpf::{
    abi::PeerIndex,
    packet::mtu::{Encapsulation, Family, outer_len},
};

pub use self::path::{PathReport, SMALL_PROBE_SIZE};
use self::path::{PathState, TICK_TOLERANCE, Urgency};
pub use crate::dataplane::path::{PathId, PathKind};
use crate::time::Instant;

/// The time between two calls of [`Prober::advance`].
pub const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Whoever has not answered by then has not answered; a late answer still counts for the path.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two calls of [`Prober::update_counters`].
pub const COUNTER_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Bytes a second that this node sends on the wire. With the answers, and the probes of the others and the answers to
/// those, it is four times as much.
const TOTAL_BYTE_RATE: u32 = 200;
/// Of them, those for small probes, if there are many peers.
const SMALL_BYTE_RATE: u32 = 150;
/// Bytes a second for large probes that the first path has, two share, and so on: containers wait for what is found.
const MTU_SEARCH_BYTE_RATE: u32 = 2000;
/// Bytes that may be saved up for small probes, because something may be wrong with many paths at once.
const SMALL_BURST_BYTES: u32 = 12_000;
/// The same for large ones.
const LARGE_BURST_BYTES: u32 = 4000;

/// An echo request to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    pub path: PathId,
    pub sequence: u16,
    /// Of the IP packet, in bytes.
    pub size: u32,
}

impl Probe {
    /// Bytes on the wire: Ethernet, and headers of the usual underlay.
    fn wire_size(&self) -> u32 {
        let carrier = Encapsulation::new(self.path.kind == PathKind::Encrypted, 0);
        14 + outer_len(self.size, Family::V4, carrier)
    }
}

/// Frames between this node and a peer since the programs were loaded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficCounters {
    pub sent: u64,
    pub received: u64,
}

/// What is known of the traffic with a peer.
#[derive(Debug, Clone, Copy, Default)]
struct PeerActivity {
    traffic: TrafficCounters,
    /// Probes that this node has sent since.
    probes_sent: u64,
    /// When frames last came.
    last_received: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct SentProbe {
    probe: Probe,
    at: Instant,
}

/// The probes of one node.
#[derive(Debug)]
pub struct Prober {
    paths: BTreeMap<PathId, PathState>,
    peers: BTreeMap<PeerIndex, PeerActivity>,
    /// Probes without an answer, by sequence number.
    in_flight: BTreeMap<u16, SentProbe>,
    sequence: u16,
    small_budget: ByteBudget,
    large_budget: ByteBudget,
    last_tick: Option<Instant>,
}

/// Bytes that may be sent.
#[derive(Debug, Clone, Copy)]
struct ByteBudget {
    bytes: i64,
    capacity: u32,
}

impl Default for Prober {
    fn default() -> Self {
        Self {
            paths: BTreeMap::new(),
            peers: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sequence: 0,
            small_budget: ByteBudget::full(SMALL_BURST_BYTES),
            large_budget: ByteBudget::full(LARGE_BURST_BYTES),
            last_tick: None,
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

    /// Takes the bytes if more than `left` are there; a large packet may take more than there are.
    fn try_consume(&mut self, bytes: u32, reserve: u32) -> bool {
        let is_available = self.bytes > i64::from(reserve);
        if is_available {
            self.bytes -= i64::from(bytes);
        }
        is_available
    }
}

impl Prober {
    /// Replaces the paths to probe, each with the largest packet of its containers in bytes. Known paths go on.
    pub fn set_paths(&mut self, now: Instant, paths: &BTreeMap<PathId, u32>) {
        self.paths.retain(|path, _| paths.contains_key(path));
        self.in_flight
            .retain(|_, sent| paths.contains_key(&sent.probe.path));
        for (path, mtu) in paths {
            let known = self.paths.entry(*path);
            known
                .or_insert_with(|| PathState::new(now, *mtu))
                .set_endpoint_mtu(now, *mtu);
        }
        let peers = paths
            .keys()
            .map(|path| (path.peer, PeerActivity::default()));
        let mut peers: BTreeMap<_, _> = peers.collect();
        for (peer, activity) in &mut peers {
            if let Some(known) = self.peers.get(peer) {
                *activity = *known;
            }
        }
        self.peers = peers;
    }

    /// Whether there is anything to probe.
    pub fn is_idle(&self) -> bool {
        self.paths.is_empty()
    }

    /// Takes the frames that were counted with each peer. A peer to which containers send and from which nothing
    /// comes is probed at once.
    pub fn update_counters(
        &mut self,
        now: Instant,
        traffic: impl IntoIterator<Item = (PeerIndex, TrafficCounters)>,
    ) {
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
            // The programs may have been loaded anew.
            if traffic.sent.saturating_sub(before.sent) > probes
                && before != TrafficCounters::default()
            {
                for kind in PathKind::ALL {
                    if let Some(path) = self.paths.get_mut(&PathId { peer, kind }) {
                        path.mark_suspect(now);
                    }
                }
            }
        }
    }

    /// The probes to send now.
    pub fn advance(&mut self, now: Instant) -> Vec<Probe> {
        let expired: Vec<u16> = self
            .in_flight
            .iter()
            .filter(|(_, sent)| now.since(sent.at) + TICK_TOLERANCE >= REPLY_TIMEOUT)
            .map(|(sequence, _)| *sequence)
            .collect();
        for sequence in expired {
            if let Some(SentProbe { probe, at }) = self.in_flight.remove(&sequence)
                && let Some(path) = self.paths.get_mut(&probe.path)
            {
                path.on_timeout(now, at, probe.size);
            }
        }
        let elapsed = self.last_tick.map_or(Duration::ZERO, |at| now.since(at));
        self.last_tick = Some(now);
        let paths = u32::try_from(self.paths.len()).unwrap_or(u32::MAX);
        // A small cluster needs little for small probes, and finds a narrow path the sooner.
        let small = SMALL_BYTE_RATE.min(paths.saturating_mul(15));
        self.small_budget.refill(SMALL_BYTE_RATE, elapsed);
        let large = (TOTAL_BYTE_RATE - small).max(MTU_SEARCH_BYTE_RATE / paths.max(1));
        self.large_budget.refill(large, elapsed);

        let mut due: Vec<(Urgency, Instant, PathId)> = self
            .paths
            .iter()
            .filter_map(|(id, path)| Some((path.urgency(now)?, path.next_probe_at(), *id)))
            .collect();
        due.sort_unstable();
        let mut probes = Vec::new();
        for (urgency, _, path) in due {
            let probe = self.next_probe(path, SMALL_PROBE_SIZE);
            // What is regular leaves something for what is wrong.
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
        let large = self.paths.iter();
        let large = large.filter_map(|(id, path)| Some((path.due_mtu_probe(now)?, *id)));
        if let Some(((.., size), path)) = large.min() {
            let probe = self.next_probe(path, size);
            if self.large_budget.try_consume(probe.wire_size(), 0) {
                self.record_sent(now, probe);
                probes.push(probe);
            }
        }
        probes
    }

    fn next_probe(&self, path: PathId, size: u32) -> Probe {
        Probe {
            path,
            sequence: self.sequence.wrapping_add(1),
            size,
        }
    }

    fn record_sent(&mut self, now: Instant, probe: Probe) {
        self.sequence = probe.sequence;
        self.in_flight
            .insert(probe.sequence, SentProbe { probe, at: now });
        if let Some(path) = self.paths.get_mut(&probe.path) {
            path.on_sent(now, probe.size);
        }
        if let Some(activity) = self.peers.get_mut(&probe.path.peer) {
            activity.probes_sent += 1;
        }
    }

    /// Takes an answer. One that was not asked for, or of another peer than was asked, changes nothing.
    pub fn handle_reply(&mut self, now: Instant, path: PathId, sequence: u16) {
        let is_same_path = |sent: &SentProbe| sent.probe.path == path;
        match self.in_flight.get(&sequence).copied().filter(is_same_path) {
            Some(SentProbe { probe, at }) => {
                self.in_flight.remove(&sequence);
                if let Some(path) = self.paths.get_mut(&path) {
                    path.on_reply(now, at, probe.size);
                }
            }
            None => {
                if let Some(path) = self.paths.get_mut(&path) {
                    path.mark_reachable(now);
                }
            }
        }
    }

    /// What is known of a path; `None` if it is not probed.
    pub fn report(&self, path: PathId) -> Option<PathReport> {
        self.paths.get(&path).map(PathState::report)
    }

    pub fn reports(&self) -> impl Iterator<Item = (PathId, PathReport)> + '_ {
        self.paths.iter().map(|(id, path)| (*id, path.report()))
    }

    /// Whether frames of the peer still come over this silent path: its probes arrive, and the answers do not.
    pub fn receives_from_peer(&self, now: Instant, path: PathId) -> bool {
        let other = PathKind::from_encrypted(path.kind == PathKind::Plain);
        let other = self.report(PathId {
            kind: other,
            ..path
        });
        // Frames are counted by peer, and these may have come over the other path.
        if other.is_some_and(|other| other.reachable == Some(true)) {
            return false;
        }
        let since = self.paths.get(&path).and_then(PathState::outage_start);
        let activity = self
            .peers
            .get(&path.peer)
            .and_then(|activity| activity.last_received);
        let (Some(since), Some(activity)) = (since, activity) else {
            return false;
        };
        // What was counted at the beginning may have come before it.
        activity.since(since) > COUNTER_POLL_INTERVAL
            && now.since(activity) <= COUNTER_POLL_INTERVAL * 3
    }
}
