//! Selects the probes of each tick, within limits that do not grow with the cluster.

use std::{collections::BTreeSet, time::Duration};

use overlay_ebpf::abi::{PeerIndex, UdpPath};
use overlay_primitives::time::Instant;

use super::{
    PathId, PathKind, Probe, Prober, SMALL_PROBE_SIZE, SentProbe, mtu::MtuPriority, path::Urgency,
};

/// The budget for this node's probes, in bytes per second on the wire. Total probe traffic is four
/// times as much, because of the replies and the peers' own probes.
pub(super) const TOTAL_BYTE_RATE: u32 = 200;
/// The part of [`TOTAL_BYTE_RATE`] that is used for small (reachability) probes when there are many
/// peers.
pub(super) const SMALL_BYTE_RATE: u32 = 150;
/// Large (MTU) probes get a budget of at least this many bytes per second divided by the number of
/// paths. A node with few paths thus finds their MTU quickly. Until then, containers lose large
/// packets.
pub(super) const MTU_SEARCH_BYTE_RATE: u32 = 2000;
/// The burst capacity of the budget for small probes, in bytes. It allows many paths that fail
/// simultaneously to be probed quickly.
pub(super) const SMALL_BURST_BYTES: u32 = 12_000;
/// The burst capacity of the budget for large (MTU) probes, in bytes.
const LARGE_BURST_BYTES: u32 = 4000;
/// The MTU probes of paths that containers use get an additional budget of this many bytes per second
/// divided by the number of paths, within the following limits.
const ACTIVE_BYTE_RATE: u32 = 48_000;
const MIN_ACTIVE_BYTE_RATE: u32 = 25;
const MAX_ACTIVE_BYTE_RATE: u32 = 2000;
/// The burst capacity of that budget, in bytes. One half is enough to lower a limit.
const ACTIVE_BURST_BYTES: u32 = 64_000;
/// The budget for the first round of each path that starts at the safe size, in bytes per second.
/// It is enough for one such round per tick.
const LIMITED_BYTE_RATE: u32 = 12_000;
/// The budget for the first measurement of the other new paths, in bytes per second. It is enough
/// for six wide paths per tick, or for one narrow path.
pub(super) const UNMEASURED_BYTE_RATE: u32 = 12_000;
/// The burst capacity of that budget, in bytes. It covers
/// [`MAX_NEW_PATHS`](super::new_paths::MAX_NEW_PATHS) wide paths on Ethernet.
pub(super) const UNMEASURED_BURST_BYTES: u32 = 256_000;

/// Maximum number of paths to backends that take their turn in one round.
pub(super) const MAX_BACKEND_TURNS: usize = 256;
/// With more paths to backends than this, the number of turns per round falls towards
/// [`MIN_BACKEND_TURNS`]. A full cycle then takes too long to find failures quickly, so the prober
/// saves CPU time and relies on [`Prober::prioritize`].
const MAX_BACKENDS_AT_FULL_RATE: usize = 1024;
pub(super) const MIN_BACKEND_TURNS: usize = 64;
/// The number of failed paths that are probed in a round in which the others use up all turns.
const MIN_RECOVERY_TURNS: usize = 16;
/// The number of probes per round after a missed reply, so that a congested path is not mistaken
/// for a broken one.
pub(super) const PROBES_AFTER_MISS: usize = 3;
/// Maximum number of TCP connection attempts in one round.
const MAX_CONNECTS_PER_ROUND: usize = 32;

/// Maximum number of requested paths that are watched. Up to this many additional paths continue to
/// be watched because they have stopped replying.
pub(super) const MAX_WATCHED_PATHS: usize = 16;

/// The work of one call of [`Prober::advance`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Round {
    pub probes: Vec<Probe>,
    /// The peers whose agent port to connect to, for [`Prober::handle_connect_outcome`].
    pub connects: BTreeSet<PeerIndex>,
}

/// The bandwidth for the probes that neither a service nor an operator has asked for.
#[derive(Debug)]
pub(super) struct Budgets {
    small: ByteBudget,
    large: ByteBudget,
    active: ByteBudget,
    limited: ByteBudget,
    unmeasured: ByteBudget,
    refilled_at: Option<Instant>,
}

impl Default for Budgets {
    fn default() -> Self {
        Self {
            small: ByteBudget::full(SMALL_BURST_BYTES),
            large: ByteBudget::full(LARGE_BURST_BYTES),
            active: ByteBudget::full(ACTIVE_BURST_BYTES),
            limited: ByteBudget::full(ACTIVE_BURST_BYTES),
            unmeasured: ByteBudget::full(UNMEASURED_BURST_BYTES),
            refilled_at: None,
        }
    }
}

impl Budgets {
    fn refill(&mut self, now: Instant, paths: usize) {
        let last = self.refilled_at.replace(now);
        let elapsed = last.map_or(Duration::ZERO, |at| now.since(at));
        let paths = u32::try_from(paths).unwrap_or(u32::MAX);
        // A small cluster needs less of the budget for small probes. The remainder speeds up path
        // MTU discovery.
        let small = SMALL_BYTE_RATE.min(paths.saturating_mul(15));
        self.small.refill(SMALL_BYTE_RATE, elapsed);
        let large = (TOTAL_BYTE_RATE - small).max(MTU_SEARCH_BYTE_RATE / paths.max(1));
        self.large.refill(large, elapsed);
        let active = ACTIVE_BYTE_RATE / paths.max(1);
        let active = active.clamp(MIN_ACTIVE_BYTE_RATE, MAX_ACTIVE_BYTE_RATE);
        self.active.refill(active, elapsed);
        self.limited.refill(LIMITED_BYTE_RATE, elapsed);
        self.unmeasured.refill(UNMEASURED_BYTE_RATE, elapsed);
    }

    pub(super) fn try_consume_for_mtu(&mut self, priority: MtuPriority, bytes: u32) -> bool {
        match priority {
            MtuPriority::Limited => self.limited.try_consume(bytes, 0),
            MtuPriority::Urgent => {
                self.active.try_consume(bytes, 0) || self.large.try_consume(bytes, 0)
            }
            MtuPriority::Unmeasured => self.unmeasured.try_consume(bytes, 0),
            MtuPriority::Active => self.active.try_consume(bytes, ACTIVE_BURST_BYTES / 2),
            MtuPriority::New | MtuPriority::Routine => self.large.try_consume(bytes, 0),
        }
    }
}

/// A token bucket that limits the bytes sent as probes.
#[derive(Debug, Clone, Copy)]
struct ByteBudget {
    bytes: i64,
    capacity: u32,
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
    /// Expires the probes that have timed out, and returns the work of this round.
    pub fn advance(&mut self, now: Instant) -> Round {
        self.expire_probes(now);
        self.advance_mtu_rounds(now);
        self.budgets.refill(now, self.endpoint_mtus.len());
        let mut round = Round::default();
        self.check_backends(now, &mut round);

        let background = Urgency::Suspect { misses_left: 0 }..;
        while let Some((urgency, path)) = self.paths.due_small_probe(now, background.clone()) {
            // Routine probes must leave half of the burst capacity for suspect paths.
            let reserve = match urgency {
                Urgency::Suspect { .. } => 0,
                _ => SMALL_BURST_BYTES / 2,
            };
            let bytes = Probe::wire_size(path, SMALL_PROBE_SIZE);
            if !self.budgets.small.try_consume(bytes, reserve) {
                break;
            }
            round.probes.push(self.start_small_probe(now, path));
        }
        for priority in MtuPriority::ALL {
            self.start_mtu_rounds(now, priority, &mut round);
        }
        round.probes.extend(self.start_trial(now));
        round
    }

    pub(super) fn start_mtu_rounds(
        &mut self,
        now: Instant,
        priority: MtuPriority,
        round: &mut Round,
    ) {
        while let Some((path, sizes)) = self.paths.due_mtu_round(now, priority) {
            let bytes = sizes.iter().map(|size| Probe::wire_size(path, *size)).sum();
            if !self.budgets.try_consume_for_mtu(priority, bytes) {
                return;
            }
            self.paths.update(path, |it| it.mtu_search.start_round(now));
            self.mtu_rounds.insert(path);
            for size in sizes {
                round.probes.push(self.track(now, path, size, false));
            }
        }
    }

    fn check_backends(&mut self, now: Instant, round: &mut Round) {
        let turns = (MAX_BACKEND_TURNS * MAX_BACKENDS_AT_FULL_RATE / self.backends.len().max(1))
            .clamp(MIN_BACKEND_TURNS, MAX_BACKEND_TURNS);
        self.serve_backends(now, Urgency::SuspectBackend, usize::MAX, round);
        self.serve_backends(now, Urgency::PrioritizedBackend, MAX_BACKEND_TURNS, round);
        let unused = turns - self.serve_backends(now, Urgency::Backend, turns, round);
        self.serve_backends(
            now,
            Urgency::FailedBackend,
            unused.max(MIN_RECOVERY_TURNS),
            round,
        );
    }

    /// Starts a round for up to `limit` of the due paths in `queue`, and returns their number.
    fn serve_backends(
        &mut self,
        now: Instant,
        queue: Urgency,
        limit: usize,
        round: &mut Round,
    ) -> usize {
        for served in 0..limit {
            let Some((_, path)) = self.paths.due_small_probe(now, queue..=queue) else {
                return served;
            };
            let has_missed = self.paths.update(path, |it| it.start_backend_round(now));
            if !self.paths.is_open(path) {
                continue;
            }
            let is_urgent =
                has_missed == Some(true) && round.connects.len() < MAX_CONNECTS_PER_ROUND;
            round.connects.extend(is_urgent.then_some(path.peer));
            // The copies share a sequence number, so the history counts them as one probe.
            let probe = self.start_small_probe(now, path);
            let copies = if is_urgent { PROBES_AFTER_MISS } else { 1 };
            round.probes.extend(std::iter::repeat_n(probe, copies));
        }
        limit
    }

    /// Returns a probe for each path that an operator watches.
    ///
    /// The first [`MAX_WATCHED_PATHS`] of `requested` are watched. A path that is awaiting a reply
    /// also stays watched while it is anywhere in `requested`, because a broken path carries no
    /// traffic and so drops down that list.
    pub fn advance_watched(&mut self, now: Instant, requested: &[PathId]) -> Vec<Probe> {
        let (first, rest) = requested.split_at(requested.len().min(MAX_WATCHED_PATHS));
        let states = self.paths.states();
        let awaits_reply = |path: &&PathId| {
            states.get(path).is_some_and(|it| it.history.unanswered > 0) && rest.contains(path)
        };
        let kept = self
            .watched
            .iter()
            .filter(awaits_reply)
            .take(MAX_WATCHED_PATHS);
        let open = kept.chain(first).filter(|it| self.paths.is_open(**it));
        self.watched = open.copied().collect();
        let paths = self.watched.clone().into_iter();
        paths
            .map(|path| self.start_small_probe(now, path))
            .collect()
    }

    fn start_trial(&mut self, now: Instant) -> Option<Probe> {
        let path = PathId {
            peer: self.trials.take_due(now)?,
            kind: PathKind::Encrypted,
        };
        let is_open = self.paths.is_open(path);
        is_open.then(|| self.track(now, path, UdpPath::NATIVE_PROBE_LEN, true))
    }

    pub(super) fn start_small_probe(&mut self, now: Instant, path: PathId) -> Probe {
        self.paths.update(path, |it| it.on_small_probe_sent(now));
        self.track(now, path, SMALL_PROBE_SIZE, false)
    }

    fn track(&mut self, at: Instant, path: PathId, size: u32, is_trial: bool) -> Probe {
        self.sequence = self.sequence.wrapping_add(1);
        let probe = Probe {
            path,
            sequence: self.sequence,
            size,
        };
        let sent = SentProbe {
            probe,
            at,
            is_trial,
            has_timed_out: false,
        };
        self.in_flight.insert(probe.sequence, sent);
        if let Some(activity) = self.peers.get_mut(&path.peer) {
            activity.probes_sent += 1;
            activity.containers.on_probe(size);
        }
        probe
    }
}
