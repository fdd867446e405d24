//! Measures new paths in steps that are much shorter than a tick, so that a narrow path has its
//! limit before TCP retransmits for the second time.
//!
//! A peer that has no probe endpoint yet counts a probe as a dropped packet. The first probe
//! therefore waits, unless containers already exchange data with the peer.
//!
//! The peer creates its probe endpoint one reconciler pass after it accepts data from containers,
//! so it can still drop the first probe as `UnknownNetwork`. The prober then repeats the probe
//! about a second later, and `overlay status` omits a few such drops.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::time::Instant;

use super::{
    PathId, PathKind, Probe, Prober, Round, SMALL_PROBE_SIZE, TrafficCounters,
    mtu::{MtuPriority, MtuSearch},
    path::{FIRST_PROBE_DELAY, PathState},
};

/// The time between two calls of [`Prober::advance_new_paths`].
pub const NEW_PATH_INTERVAL: Duration = Duration::from_millis(50);
/// A path without a result is left to the ticks after this time.
const MAX_NEW_PATH_AGE: Duration = Duration::from_secs(5);
/// Maximum number of paths that count as new at one time. As many again are admitted because
/// containers use them.
pub(super) const MAX_NEW_PATHS: usize = 128;

impl Prober {
    /// Whether [`Self::advance_new_paths`] has work.
    pub fn has_new_paths(&self) -> bool {
        !self.new_paths.is_empty()
    }

    /// Returns the peers whose counters [`Self::advance_new_paths`] needs.
    pub fn unprobed_peers(&self) -> BTreeSet<PeerIndex> {
        let unprobed = self.new_paths.keys().filter(|it| self.is_unprobed(**it));
        unprobed.map(|it| it.peer).collect()
    }

    /// Returns the next probes of the new paths. `counters` are those of [`Self::unprobed_peers`].
    pub fn advance_new_paths(
        &mut self,
        now: Instant,
        counters: &BTreeMap<PeerIndex, TrafficCounters>,
    ) -> Vec<Probe> {
        self.advance_mtu_rounds(now);
        let states = self.paths.states();
        self.new_paths.retain(|path, added_at| {
            let lacks_result = |it: &PathState| it.is_open && it.mtu_search.usable.is_none();
            now.since(*added_at) < MAX_NEW_PATH_AGE && states.get(path).is_some_and(lacks_result)
        });
        let mut round = Round::default();
        for (path, added_at) in self.new_paths.clone() {
            let is_due = now.since(added_at) >= FIRST_PROBE_DELAY
                || (counters.get(&path.peer)).is_some_and(|it| self.is_in_use(path, *it));
            let bytes = Probe::wire_size(path, SMALL_PROBE_SIZE);
            if is_due
                && self.is_unprobed(path)
                && (self.budgets).try_consume_for_mtu(MtuPriority::Unmeasured, bytes)
            {
                round.probes.push(self.start_small_probe(now, path));
            }
        }
        for priority in [MtuPriority::Limited, MtuPriority::Unmeasured] {
            self.start_mtu_rounds(now, priority, &mut round);
        }
        round.probes
    }

    /// Adds a path without a measurement, unless there are too many. Returns whether it was added.
    pub(super) fn admit_new_path(&mut self, now: Instant, path: PathId, max_paths: usize) -> bool {
        let is_admitted = self.new_paths.len() < max_paths || self.new_paths.contains_key(&path);
        if is_admitted {
            self.new_paths.insert(path, now);
        }
        is_admitted
    }

    /// Requests a check of the MTU, because containers use `path`. A path that still waits for its
    /// first measurement counts as new again.
    pub(super) fn handle_traffic(&mut self, now: Instant, path: PathId, priority: MtuPriority) {
        let Some(&state) = self.paths.states().get(&path) else {
            return;
        };
        let (search, history) = (state.mtu_search, state.history);
        let lacks_result = search.usable.is_none() && self.routes.contains_key(&path);
        if lacks_result && self.new_paths.contains_key(&path) {
            // Another priority would move the next round from the steps to the ticks.
            return;
        }
        let is_new = lacks_result
            && history.outage.is_none()
            && (history.reachable.is_none() || search.awaits_routine_round())
            && self.admit_new_path(now, path, 2 * MAX_NEW_PATHS);
        self.paths.update(path, |it| match is_new {
            true => it.mtu_search = MtuSearch::from_full_size(now, search.endpoint_mtu),
            false => it.mtu_search.on_traffic(now, priority),
        });
    }

    fn is_unprobed(&self, path: PathId) -> bool {
        let history = self.paths.states().get(&path).map(|it| it.history);
        history.is_some_and(|it| it.reachable.is_none() && it.unanswered == 0)
    }

    fn is_in_use(&self, path: PathId, counters: TrafficCounters) -> bool {
        // The counters include the peer's other path, whose limit also applies to this one.
        let other = PathId {
            kind: PathKind::from_encrypted(path.kind == PathKind::Plain),
            ..path
        };
        counters.show_data() && self.report(other).is_none_or(|it| it.mtu.is_none())
    }
}
