//! Probes on the data path: whom to ask when, and what the answers mean.
//!
//! Each pair of nodes that share a network ask each other by echo requests between hidden endpoints
//! ([`crate::dataplane::probes`]). The caller sends the [`Probe`]s of [`Prober::advance`], which it calls
//! every [`TICK`], and passes in the answers.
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
    packet::mtu::{Carrier, Family, outer_len},
};

use self::path::{EARLY, PathRecord, Urgency};
pub use self::path::{PathReport, SMALL};
pub use crate::dataplane::path::{PathId, PathKind};
use crate::time::Instant;

/// The time between two calls of [`Prober::advance`].
pub const TICK: Duration = Duration::from_secs(1);
/// Whoever has not answered by then has not answered; a late answer still counts for the path.
pub const PATIENCE: Duration = Duration::from_secs(2);
/// The time between two calls of [`Prober::counted`].
pub const COUNTED: Duration = Duration::from_secs(5);

/// Bytes a second that this node sends on the wire. With the answers, and the probes of the others and the answers to
/// those, it is four times as much.
const BUDGET: u32 = 200;
/// Of them, those for small probes, if there are many peers.
const SMALL_BUDGET: u32 = 150;
/// Bytes a second for large probes that the first path has, two share, and so on: containers wait for what is found.
const SEARCH: u32 = 2000;
/// Bytes that may be saved up for small probes, because something may be wrong with many paths at once.
const SAVED: u32 = 12_000;
/// The same for large ones.
const SAVED_LARGE: u32 = 4000;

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
    fn cost(&self) -> u32 {
        let carrier = Carrier::of(self.path.kind == PathKind::Encrypted, 0);
        14 + outer_len(self.size, Family::V4, carrier)
    }
}

/// Frames between this node and a peer since the programs were loaded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    pub sent: u64,
    pub received: u64,
}

/// What is known of the traffic with a peer.
#[derive(Debug, Clone, Copy, Default)]
struct Heard {
    traffic: Traffic,
    /// Probes that this node has sent since.
    probes: u64,
    /// When frames last came.
    at: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Sent {
    probe: Probe,
    at: Instant,
}

/// The probes of one node.
#[derive(Debug)]
pub struct Prober {
    paths: BTreeMap<PathId, PathRecord>,
    peers: BTreeMap<PeerIndex, Heard>,
    /// Probes without an answer, by sequence number.
    sent: BTreeMap<u16, Sent>,
    sequence: u16,
    small: Bucket,
    large: Bucket,
    advanced: Option<Instant>,
}

/// Bytes that may be sent.
#[derive(Debug, Clone, Copy)]
struct Bucket {
    bytes: i64,
    most: u32,
}

impl Default for Prober {
    fn default() -> Self {
        Self {
            paths: BTreeMap::new(),
            peers: BTreeMap::new(),
            sent: BTreeMap::new(),
            sequence: 0,
            small: Bucket::full(SAVED),
            large: Bucket::full(SAVED_LARGE),
            advanced: None,
        }
    }
}

impl Bucket {
    fn full(most: u32) -> Self {
        Self {
            bytes: most.into(),
            most,
        }
    }

    fn fill(&mut self, rate: u32, time: Duration) {
        let bytes = u128::from(rate) * time.as_millis() / 1000;
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.bytes = self.bytes.saturating_add(bytes).min(self.most.into());
    }

    /// Takes the bytes if more than `left` are there; a large packet may take more than there are.
    fn take(&mut self, bytes: u32, left: u32) -> bool {
        let there = self.bytes > i64::from(left);
        if there {
            self.bytes -= i64::from(bytes);
        }
        there
    }
}

impl Prober {
    /// Replaces the paths to probe, each with the largest packet of its containers in bytes. Known paths go on.
    pub fn follow(&mut self, now: Instant, paths: &BTreeMap<PathId, u32>) {
        self.paths.retain(|path, _| paths.contains_key(path));
        self.sent
            .retain(|_, sent| paths.contains_key(&sent.probe.path));
        for (path, mtu) in paths {
            let known = self.paths.entry(*path);
            known
                .or_insert_with(|| PathRecord::new(now, *mtu))
                .resize(now, *mtu);
        }
        let peers = paths.keys().map(|path| (path.peer, Heard::default()));
        let mut peers: BTreeMap<_, _> = peers.collect();
        for (peer, heard) in &mut peers {
            if let Some(known) = self.peers.get(peer) {
                *heard = *known;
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
    pub fn counted(
        &mut self,
        now: Instant,
        traffic: impl IntoIterator<Item = (PeerIndex, Traffic)>,
    ) {
        for (peer, traffic) in traffic {
            let Some(heard) = self.peers.get_mut(&peer) else {
                continue;
            };
            let before = std::mem::replace(&mut heard.traffic, traffic);
            let probes = std::mem::take(&mut heard.probes);
            if traffic.received > before.received {
                heard.at = Some(now);
                continue;
            }
            // The programs may have been loaded anew.
            if traffic.sent.saturating_sub(before.sent) > probes && before != Traffic::default() {
                for kind in PathKind::ALL {
                    if let Some(path) = self.paths.get_mut(&PathId { peer, kind }) {
                        path.suspect(now);
                    }
                }
            }
        }
    }

    /// The probes to send now.
    pub fn advance(&mut self, now: Instant) -> Vec<Probe> {
        let expired: Vec<u16> = self
            .sent
            .iter()
            .filter(|(_, sent)| now.since(sent.at) + EARLY >= PATIENCE)
            .map(|(sequence, _)| *sequence)
            .collect();
        for sequence in expired {
            if let Some(Sent { probe, at }) = self.sent.remove(&sequence)
                && let Some(path) = self.paths.get_mut(&probe.path)
            {
                path.missed(now, at, probe.size);
            }
        }
        let time = self.advanced.map_or(Duration::ZERO, |at| now.since(at));
        self.advanced = Some(now);
        let paths = u32::try_from(self.paths.len()).unwrap_or(u32::MAX);
        // A small cluster needs little for small probes, and finds a narrow path the sooner.
        let small = SMALL_BUDGET.min(paths.saturating_mul(15));
        self.small.fill(SMALL_BUDGET, time);
        let large = (BUDGET - small).max(SEARCH / paths.max(1));
        self.large.fill(large, time);

        let mut due: Vec<(Urgency, Instant, PathId)> = self
            .paths
            .iter()
            .filter_map(|(id, path)| Some((path.urgency(now)?, path.due(), *id)))
            .collect();
        due.sort_unstable();
        let mut probes = Vec::new();
        for (urgency, _, path) in due {
            let probe = self.probe(path, SMALL);
            // What is regular leaves something for what is wrong.
            let left = match urgency {
                Urgency::Suspect { .. } => 0,
                Urgency::New | Urgency::Regular => SAVED / 2,
            };
            if !self.small.take(probe.cost(), left) {
                break;
            }
            self.send(now, probe);
            probes.push(probe);
        }
        let large = self.paths.iter();
        let large = large.filter_map(|(id, path)| Some((path.due_size(now)?, *id)));
        if let Some(((.., size), path)) = large.min() {
            let probe = self.probe(path, size);
            if self.large.take(probe.cost(), 0) {
                self.send(now, probe);
                probes.push(probe);
            }
        }
        probes
    }

    fn probe(&self, path: PathId, size: u32) -> Probe {
        Probe {
            path,
            sequence: self.sequence.wrapping_add(1),
            size,
        }
    }

    fn send(&mut self, now: Instant, probe: Probe) {
        self.sequence = probe.sequence;
        self.sent.insert(probe.sequence, Sent { probe, at: now });
        if let Some(path) = self.paths.get_mut(&probe.path) {
            path.sent(now, probe.size);
        }
        if let Some(heard) = self.peers.get_mut(&probe.path.peer) {
            heard.probes += 1;
        }
    }

    /// Takes an answer. One that was not asked for, or of another peer than was asked, changes nothing.
    pub fn answered(&mut self, now: Instant, path: PathId, sequence: u16) {
        let is_asked = |sent: &Sent| sent.probe.path == path;
        match self.sent.get(&sequence).copied().filter(is_asked) {
            Some(Sent { probe, at }) => {
                self.sent.remove(&sequence);
                if let Some(path) = self.paths.get_mut(&path) {
                    path.answered(now, at, probe.size);
                }
            }
            None => {
                if let Some(path) = self.paths.get_mut(&path) {
                    path.answered_late(now);
                }
            }
        }
    }

    /// What is known of a path; `None` if it is not probed.
    pub fn report(&self, path: PathId) -> Option<PathReport> {
        self.paths.get(&path).map(PathRecord::report)
    }

    pub fn reports(&self) -> impl Iterator<Item = (PathId, PathReport)> + '_ {
        self.paths.iter().map(|(id, path)| (*id, path.report()))
    }

    /// Whether frames of the peer still come over this silent path: its probes arrive, and the answers do not.
    pub fn hears(&self, now: Instant, path: PathId) -> bool {
        let other = PathKind::from_encrypted(path.kind == PathKind::Plain);
        let other = self.report(PathId {
            kind: other,
            ..path
        });
        // Frames are counted by peer, and these may have come over the other path.
        if other.is_some_and(|other| other.answers == Some(true)) {
            return false;
        }
        let since = self.paths.get(&path).and_then(PathRecord::silent_since);
        let heard = self.peers.get(&path.peer).and_then(|heard| heard.at);
        let (Some(since), Some(heard)) = (since, heard) else {
            return false;
        };
        // What was counted at the beginning may have come before it.
        heard.since(since) > COUNTED && now.since(heard) <= COUNTED * 3
    }
}
