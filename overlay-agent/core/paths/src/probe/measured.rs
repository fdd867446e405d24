//! Remembers the measured MTU of each path's route, also while the path is closed.

use overlay_dataplane::path_mtu::{MAX_PEERS_FOR_SAFE_START, MeasuredMtu, MeasuredMtus, PathRoute};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use super::{PathId, PathKind, Prober, TICK_INTERVAL, mtu::MtuSearch, new_paths::MAX_NEW_PATHS};

/// Maximum number of paths with which a node probes a new encrypted path early.
const FEW_PATHS: usize = 10;

impl Prober {
    /// Creates a prober that starts from the results of an earlier one.
    pub fn with_measured_mtus(measured: MeasuredMtus) -> Self {
        Self {
            measured,
            ..Self::default()
        }
    }

    pub const fn measured_mtus(&self) -> &MeasuredMtus {
        &self.measured
    }

    /// Sets whether native paths may be limited to the safe size until they are measured.
    pub fn set_spans_sites(&mut self, now: Instant, spans_sites: bool) {
        if std::mem::replace(&mut self.spans_sites, spans_sites) || !spans_sites {
            return;
        }
        let states = self.paths.states().iter();
        let unmeasured = states.filter(|(_, it)| it.mtu_search.usable.is_none());
        for path in Vec::from_iter(unmeasured.map(|(path, _)| *path)) {
            self.restart_mtu_search(now, path);
        }
    }

    /// Replaces the routes of the paths. A path whose route has changed is measured again.
    pub fn set_routes(&mut self, now: Instant, routes: &SharedMap<PathId, PathRoute>) {
        let old = std::mem::replace(&mut self.routes, routes.clone());
        for change in old.diff(routes).filter(|it| it.new.is_some()) {
            self.restart_mtu_search(now, *change.key);
            self.paths
                .update(*change.key, |it| it.on_route_changed(now));
        }
    }

    /// Starts the discovery on an open path from what is known about its route.
    pub(super) fn restart_mtu_search(&mut self, now: Instant, path: PathId) {
        let Some(&mtu) = self.endpoint_mtus.get(&path) else {
            return;
        };
        let route = self.routes.get(&path);
        let known = (self.measured.get(&path)).filter(|it| Some(&it.route) == route);
        let remembered = known.map(|it| it.limit.unwrap_or(mtu));
        let is_new = remembered.is_none() && route.is_some();
        let limits_native = self.spans_sites && self.peers.len() <= MAX_PEERS_FOR_SAFE_START;
        let is_limited = is_new && (limits_native || route.is_some_and(|it| it.is_in_udp));
        let is_admitted = is_new && self.admit_new_path(now, path, MAX_NEW_PATHS);
        // A peer that has confirmed the keys creates its probe endpoint in its next pass. The peer
        // of a plain path may not know this node yet, and would count the probe as a dropped packet.
        let is_early =
            is_new && path.kind == PathKind::Encrypted && self.endpoint_mtus.len() <= FEW_PATHS;
        self.paths.update(path, |it| {
            it.mtu_search = match (is_limited, is_admitted) {
                (true, _) => MtuSearch::from_safe_size(now, mtu),
                (false, true) => MtuSearch::from_full_size(now, mtu),
                (false, false) => MtuSearch::new(now, mtu, remembered),
            };
            if is_limited {
                // The search waits for the reply to a small probe.
                it.next_probe_at = it.next_probe_at.min(now);
            } else if is_early && it.history.reachable.is_none() {
                it.next_probe_at = it.next_probe_at.min(now + TICK_INTERVAL);
            }
        });
    }

    /// Evaluates the rounds of earlier ticks.
    pub(super) fn advance_mtu_rounds(&mut self, now: Instant) {
        for path in std::mem::take(&mut self.mtu_rounds) {
            if self.paths.update(path, |it| it.mtu_search.advance(now)) == Some(true) {
                self.mtu_rounds.insert(path);
            }
            self.remember_mtu(path);
        }
    }

    /// Returns whether the remembered result has changed.
    pub(super) fn remember_mtu(&mut self, path: PathId) -> bool {
        let search = self.paths.states().get(&path).map(|it| it.mtu_search);
        if let (Some(search), Some(&route)) = (search, self.routes.get(&path))
            && let Some(usable) = search.usable
        {
            let limit = (usable < search.endpoint_mtu).then_some(usable);
            return self.measured.set(path, Some(MeasuredMtu { route, limit }));
        }
        false
    }
}
