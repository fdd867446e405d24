//! Schedules probes on the data path, and derives reachability, loss, latency and path MTU from the
//! replies.
//!
//! Nodes that share a network send ICMP echo requests between their hidden endpoints
//! ([`overlay_dataplane::probes`]). The caller invokes [`Prober::advance`] every [`TICK_INTERVAL`],
//! sends the returned [`Probe`]s, and passes in the replies.
//!
//! Each path has one history, and one position in the schedule. A path is probed more often if
//! it leads to service backends, or if an operator watches it:
//!
//! | Path | Probed | Counts as failed after |
//! |---|---|---|
//! | Any | every 10 s, within a bandwidth budget that all paths share | 14 s: `overlay status` reports it |
//! | To service backends | every second | 4 rounds: the backends get no new connections |
//! | To routers with a standby | every second, like a path to backends | 4 rounds: the next router takes over |
//! | Watched by an operator | five times per second | 5 probes: the live views show it |
//!
//! Unresponsive peers have priority, so a blocked path is detected within 30 seconds in both small
//! and large clusters.

mod backend;
pub mod cause;
pub mod echo;
mod esp_trials;
mod history;
mod measured;
mod mtu;
mod new_paths;
mod path;
mod schedule;
mod table;
#[cfg(test)]
mod tests;
mod traffic;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_dataplane::path_mtu::{MeasuredMtus, PathRoute};
use overlay_ebpf::{
    abi::PeerIndex,
    packet::mtu::{Encapsulation, Family, outer_len},
};

pub use self::{
    backend::ConnectOutcome, esp_trials::EspEvent, new_paths::NEW_PATH_INTERVAL, path::PathReport,
    schedule::Round,
};
use self::{
    esp_trials::EspTrials, path::PathState, schedule::Budgets, table::PathTable,
    traffic::ContainerTraffic,
};
pub use overlay_dataplane::path::{PathId, PathKind};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

/// The time between two calls of [`Prober::advance`].
pub const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two calls of [`Prober::advance_watched`].
pub const WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// An event that is due within this time is handled in the current tick. Ticks can be slightly
/// early or late, and the next tick is a full second later.
const TICK_TOLERANCE: Duration = Duration::from_millis(500);
/// A probe counts as lost if no reply arrives within this time.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a late reply still marks the path as reachable.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of a small (reachability) probe: the IPv4 and ICMP headers plus eight bytes of data.
pub const SMALL_PROBE_SIZE: u32 = 20 + 8 + 8;
/// The time between two calls of [`Prober::update_counters`].
pub const COUNTER_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which a reply or a received frame no longer shows that the node reaches a peer.
const MAX_SILENCE: Duration = Duration::from_secs(30);

/// An echo request to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    pub path: PathId,
    pub sequence: u16,
    /// The size of the IP packet in bytes.
    pub size: u32,
}

impl Probe {
    /// Estimates a probe's size on the wire in bytes, assuming an IPv4 underlay over Ethernet.
    fn wire_size(path: PathId, size: u32) -> u32 {
        let carrier = Encapsulation::new(path.kind == PathKind::Encrypted, 0);
        14 + outer_len(size, Family::V4, carrier)
    }
}

/// The number of frames exchanged with a peer since the BPF programs were loaded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficCounters {
    pub sent: u64,
    pub received: u64,
    /// The sent bytes minus the received bytes.
    pub byte_surplus: i64,
}

/// The recent traffic between this node and a peer.
#[derive(Debug, Clone, Copy, Default)]
struct PeerActivity {
    traffic: TrafficCounters,
    /// The number of probes sent to the peer since `traffic` was last updated.
    probes_sent: u64,
    /// When the receive counter was last seen to increase.
    last_received: Option<Instant>,
    containers: ContainerTraffic,
}

#[derive(Debug, Clone, Copy)]
struct SentProbe {
    probe: Probe,
    at: Instant,
    /// Whether the probe tests native ESP to a peer whose traffic uses UDP.
    is_trial: bool,
    has_timed_out: bool,
}

/// Schedules a node's probes and tracks the state of each path.
#[derive(Debug, Default)]
pub struct Prober {
    paths: PathTable,
    /// The argument of the last call to [`Self::set_paths`], from which the next call finds the
    /// changes without visiting every path.
    endpoint_mtus: SharedMap<PathId, u32>,
    /// The argument of the last call to [`Self::set_routes`].
    routes: SharedMap<PathId, PathRoute>,
    /// The argument of the last call to [`Self::set_spans_sites`].
    spans_sites: bool,
    measured: MeasuredMtus,
    /// The paths that [`Self::advance_new_paths`] measures, each with the time of its admission.
    new_paths: BTreeMap<PathId, Instant>,
    /// The paths whose round of MTU probes may still be open.
    mtu_rounds: BTreeSet<PathId>,
    /// The argument of the last call to [`Self::set_backend_paths`], so that neither the next call
    /// nor a round has to search the states for health checks.
    backends: BTreeSet<PathId>,
    watched: BTreeSet<PathId>,
    peers: BTreeMap<PeerIndex, PeerActivity>,
    /// The probes that are awaiting a reply, keyed by sequence number.
    in_flight: BTreeMap<u16, SentProbe>,
    sequence: u16,
    budgets: Budgets,
    /// When the latest reply arrived, on any path.
    last_reply: Option<Instant>,
    trials: EspTrials,
    esp_events: Vec<(PeerIndex, EspEvent)>,
}

impl Prober {
    /// Replaces the set of paths to probe. Each path maps to the MTU of its endpoints in bytes.
    /// Paths that were already being probed keep their state.
    pub fn set_paths(&mut self, now: Instant, paths: &SharedMap<PathId, u32>) {
        let old = std::mem::replace(&mut self.endpoint_mtus, paths.clone());
        let (mut opened, mut has_removed) = (Vec::new(), false);
        for change in old.diff(paths) {
            let path = *change.key;
            if change.new.is_some() {
                self.paths.upsert(now, path, |it| it.open(now));
                opened.push(path);
                self.peers.entry(path.peer).or_default();
                continue;
            }
            has_removed = true;
            self.paths.update(path, |it| it.close(now));
            if paths.group(path.peer, |it| it.peer).next().is_none() {
                self.peers.remove(&path.peer);
            }
        }
        // The start of a search depends on the final number of peers.
        for path in opened {
            self.restart_mtu_search(now, path);
        }
        if has_removed {
            (self.in_flight).retain(|_, sent| paths.contains_key(&sent.probe.path));
        }
    }

    /// Replaces the set of paths to service backends. A path that is missing from
    /// [`Self::set_paths`] cannot carry traffic, so it fails its health check.
    pub fn set_backend_paths(&mut self, now: Instant, paths: BTreeSet<PathId>) {
        for path in self.backends.symmetric_difference(&paths) {
            let has_backends = paths.contains(path);
            (self.paths).upsert(now, *path, |it| it.set_has_backends(now, has_backends));
        }
        self.backends = paths;
    }

    /// Probes `path` without waiting for its turn.
    pub fn prioritize(&mut self, now: Instant, path: PathId) {
        self.paths.update(path, |it| it.prioritize(now));
    }

    pub fn handle_connect_outcome(&mut self, peer: PeerIndex, outcome: ConnectOutcome) {
        self.update_peer(peer, |it| it.on_connect(outcome));
    }

    /// Records that the peer's host has replied through `path` to something other than a probe. The
    /// path then passes its health check, even if it has failed.
    pub fn handle_host_reply(&mut self, path: PathId) {
        self.paths.update(path, |it| {
            if let Some(check) = &mut it.backend {
                check.on_host_reply();
            }
        });
    }

    fn update_peer(&mut self, peer: PeerIndex, change: impl Fn(&mut PathState)) {
        for kind in PathKind::ALL {
            self.paths.update(PathId { peer, kind }, &change);
        }
    }

    /// Discards the probes that were lost while the agent of `peer` was down. They are no evidence
    /// of a blocked path.
    pub fn handle_peer_return(&mut self, now: Instant, peer: PeerIndex) {
        (self.in_flight).retain(|_, sent| sent.probe.path.peer != peer);
        self.update_peer(peer, |it| it.forget_outage(now));
    }

    /// Whether there are no paths to probe.
    pub fn is_idle(&self) -> bool {
        self.paths.states().is_empty()
    }

    /// Updates the frame counters of each peer. If containers have sent to a peer but nothing was
    /// received from it, the peer is probed immediately. Any traffic leads to a check of the MTU.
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
            let has_received = traffic.received > before.received;
            if has_received {
                activity.last_received = Some(now);
            }
            if let Some(priority) = activity.containers.on_poll(before, traffic) {
                for kind in PathKind::ALL {
                    self.handle_traffic(now, PathId { peer, kind }, priority);
                }
            }
            // The subtraction saturates, because the counters are reset when the BPF programs are
            // reloaded.
            if !has_received
                && traffic.sent.saturating_sub(before.sent) > probes
                && before != TrafficCounters::default()
            {
                self.update_peer(peer, |it| it.prioritize(now));
            }
        }
    }

    fn expire_probes(&mut self, now: Instant) {
        let mut lost = Vec::new();
        self.in_flight.retain(|_, sent| {
            let age = now.since(sent.at);
            if !sent.has_timed_out && age + TICK_TOLERANCE >= REPLY_TIMEOUT {
                sent.has_timed_out = true;
                lost.push(*sent);
            }
            age < LATE_REPLY_TIMEOUT
        });
        // Sequence numbers wrap around.
        lost.sort_by_key(|sent| sent.at);
        for SentProbe {
            probe,
            at,
            is_trial,
            ..
        } in lost
        {
            let Probe { path, size, .. } = probe;
            if is_trial {
                self.esp_events.push((path.peer, EspEvent::TrialLost));
            } else if let Some(Some(misses)) =
                self.paths.update(path, |it| it.on_timeout(now, at, size))
                && path.kind == PathKind::Encrypted
            {
                self.esp_events
                    .push((path.peer, EspEvent::Missed { misses }));
            }
        }
    }

    /// Replaces the set of peers for which to test whether native ESP passes again.
    pub fn set_trial_peers(&mut self, now: Instant, peers: &BTreeSet<PeerIndex>) {
        self.trials.set_peers(now, peers);
    }

    /// Removes and returns the results that can change a peer's transport.
    pub fn take_esp_events(&mut self) -> Vec<(PeerIndex, EspEvent)> {
        std::mem::take(&mut self.esp_events)
    }

    /// Records when `probe` left, so that the time for sending a round does not count as latency.
    pub fn handle_sent(&mut self, now: Instant, probe: Probe) {
        if let Some(sent) = self.in_flight.get_mut(&probe.sequence) {
            sent.at = now;
        }
    }

    /// Processes an echo reply. A reply is ignored unless it matches a recent probe on `path`.
    /// Returns whether the reply has changed [`Self::measured_mtus`].
    pub fn handle_reply(&mut self, now: Instant, path: PathId, sequence: u16) -> bool {
        let Some(&sent) = (self.in_flight.get(&sequence)).filter(|it| it.probe.path == path) else {
            return false;
        };
        self.in_flight.remove(&sequence);
        self.last_reply = Some(now);
        if let Some(activity) = self.peers.get_mut(&path.peer) {
            activity.containers.on_reply(sent.probe.size);
        }
        if !sent.is_trial {
            let (size, is_late) = (sent.probe.size, sent.has_timed_out);
            self.paths
                .update(path, |it| it.on_reply(now, sent.at, size, is_late));
            return size != SMALL_PROBE_SIZE && self.remember_mtu(path);
        }
        if !sent.has_timed_out {
            self.esp_events.push((path.peer, EspEvent::TrialAnswered));
        }
        false
    }

    /// Returns the probe results for a path, or `None` if the path is not being probed.
    pub fn report(&self, path: PathId) -> Option<PathReport> {
        self.paths.states().get(&path)?.report()
    }

    pub fn reports(&self) -> impl Iterator<Item = (PathId, PathReport)> + '_ {
        let states = self.paths.states().iter();
        states.filter_map(|(id, path)| Some((*id, path.report()?)))
    }

    /// Returns the results of the watched paths, which show an outage within a second.
    pub fn watched_reports(&self) -> impl Iterator<Item = (PathId, PathReport)> + '_ {
        let report = |id: &PathId| Some((*id, self.paths.states().get(id)?.watched_report()?));
        self.watched.iter().filter_map(report)
    }

    /// Returns the results of the paths that are unreachable or have a reduced MTU.
    pub fn faulty_reports(&self) -> impl Iterator<Item = (PathId, PathReport)> + '_ {
        (self.paths.faulty()).filter_map(|(id, path)| Some((id, path.report()?)))
    }

    /// Returns the paths to backends that fail their health check.
    pub const fn failed_backend_paths(&self) -> &BTreeSet<PathId> {
        self.paths.failed_backends()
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
        let state = self.paths.states().get(&path);
        let since = state.and_then(|it| Some(it.history.outage?.since));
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
