//! Tests the first measurement of paths that start at the full size.

use super::*;
use crate::probe::new_paths::MAX_NEW_PATHS;

/// The counters after a TCP handshake and one lost segment.
const STALLED: TrafficCounters = TrafficCounters {
    sent: 3,
    received: 1,
    byte_surplus: 1500,
};

impl Simulation {
    fn with_new_paths(peers: u32, kind: PathKind) -> Self {
        let mut sim = Self::new(peers, &[kind]);
        sim.add_routes();
        sim
    }

    /// Runs a tick, and the steps for new paths in the first `millis` milliseconds after it.
    fn tick_with_steps(&mut self, millis: u64) {
        let mut now = self.now();
        let end = now + Duration::from_millis(millis);
        self.tick();
        while now < end && self.prober.has_new_paths() {
            now = now + NEW_PATH_INTERVAL;
            let peers = self.prober.unprobed_peers().into_iter();
            let counters = peers.map(|it| (it, self.counters[&it])).collect();
            let probes = self.prober.advance_new_paths(now, &counters);
            self.deliver(now, &probes);
        }
    }

    fn run_with_steps(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.tick_with_steps(950);
        }
    }
}

#[test]
fn new_narrow_path_in_use_is_limited_before_the_second_tcp_retransmission() {
    for (peers, kind) in [1, 100]
        .into_iter()
        .flat_map(|n| PathKind::ALL.map(|it| (n, it)))
    {
        let mut sim = Simulation::with_new_paths(peers, kind);
        // A cluster with sites starts at the full size only if the node has many peers.
        sim.prober.set_spans_sites(sim.now(), peers > 1);
        let peer = index(peers + 1);
        let path = PathId { peer, kind };
        sim.link(path).mtu = Some(MTU - 8);
        sim.counters.insert(peer, STALLED);
        sim.tick_with_steps(450);
        assert_eq!(sim.measured(path).and_then(|it| it.limit), Some(MTU - 8));
    }
}

#[test]
fn idle_paths_are_measured_once_their_peers_have_had_time_to_prepare() {
    let mut sim = Simulation::with_new_paths(100, PathKind::Plain);
    sim.link(plain(index(101))).mtu = Some(MTU - 8);
    sim.run_with_steps(3);
    assert_eq!(sim.bytes, 0);
    sim.run_with_steps(1);
    let measured = sim.prober.measured_mtus();
    assert_eq!(measured.values().count(), 100);
    let limits = measured.values().filter_map(|it| it.limit);
    assert_eq!(Vec::from_iter(limits), [MTU - 8]);
    assert!(!sim.prober.has_new_paths());
}

#[test]
fn silent_peer_gets_no_limit_and_no_large_probes() {
    let (mut sim, path) = (
        Simulation::with_new_paths(1, PathKind::Plain),
        plain(index(2)),
    );
    sim.link(path).blocked = true;
    sim.run_with_steps(6);
    assert_eq!(sim.measured(path), None);
    assert!(!sim.prober.has_new_paths());
    assert!((1..1000).contains(&sim.bytes), "{} bytes", sim.bytes);
}

#[test]
fn thousands_of_new_paths_stay_within_the_budget_and_the_used_one_is_measured() {
    let mut sim = Simulation::with_new_paths(4999, PathKind::Plain);
    assert_eq!(sim.prober.unprobed_peers().len(), MAX_NEW_PATHS);
    sim.run_with_steps(10);
    let max = UNMEASURED_BURST_BYTES + 10 * UNMEASURED_BYTE_RATE;
    assert!(sim.bytes < u64::from(max), "{} bytes", sim.bytes);

    let path = plain(index(5000));
    sim.link(path).mtu = Some(MTU - 8);
    assert_eq!(sim.measured(path), None);
    sim.counters.insert(path.peer, STALLED);
    // This tick polls the counters of all peers.
    sim.tick_with_steps(450);
    assert_eq!(sim.measured(path).and_then(|it| it.limit), Some(MTU - 8));
}
