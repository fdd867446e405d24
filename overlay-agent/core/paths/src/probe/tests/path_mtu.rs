//! Tests how quickly the MTU of a new, a known and a shrunken path is found.

use overlay_dataplane::path_mtu::{MeasuredMtu, PathRoute};

use super::*;
use crate::probe::mtu::{MtuPriority, MtuSearch};

const UDP_MTU: u32 = 1408;

fn udp_path() -> PathId {
    PathId {
        peer: index(2),
        kind: PathKind::Encrypted,
    }
}

fn route_to(host: u8) -> PathRoute {
    PathRoute {
        local: [10, 1, 0, 1].into(),
        remote: [203, 0, 113, host].into(),
        is_in_udp: true,
    }
}

impl Simulation {
    /// Creates a simulation with one new path in UDP, which carries `mtu` bytes.
    fn across_nat(mtu: u32) -> Self {
        let mut sim = Self::new(1, &[PathKind::Encrypted]);
        sim.link(udp_path()).mtu = Some(mtu);
        sim.prober = Prober::default();
        sim.set_route(Some(route_to(1)));
        sim
    }

    /// Opens [`udp_path`] with `route`, or closes it.
    fn set_route(&mut self, route: Option<PathRoute>) {
        let routes = route.iter().map(|it| (udp_path(), *it)).collect();
        let paths = route.iter().map(|_| (udp_path(), UDP_MTU)).collect();
        self.prober.set_routes(self.now(), &routes);
        self.prober.set_paths(self.now(), &paths);
    }

    pub(super) fn add_routes(&mut self) {
        let route = PathRoute {
            is_in_udp: false,
            ..route_to(1)
        };
        let routes = self.links.keys().map(|path| (*path, route)).collect();
        self.prober.set_routes(self.now(), &routes);
    }

    pub(super) fn measured(&self, path: PathId) -> Option<MeasuredMtu> {
        self.prober.measured_mtus().get(&path).copied()
    }

    /// Lowers the MTU of `path`, and returns the seconds until containers get a limit that fits.
    fn shrink(&mut self, path: PathId, mtu: u32) -> u64 {
        self.link(path).mtu = Some(mtu);
        let started = self.seconds;
        while (self.measured(path).and_then(|it| it.limit)).is_none_or(|it| it > mtu) {
            self.tick();
            assert!(self.seconds - started < 100, "{:?}", self.report(path));
        }
        self.seconds - started
    }
}

#[test]
fn new_path_across_nat_leaves_the_safe_size_within_three_ticks() {
    for (mtu, limit) in [(UDP_MTU, None), (1400, Some(1400))] {
        let mut sim = Simulation::across_nat(mtu);
        assert_eq!(sim.measured(udp_path()), None);
        sim.run(3);
        let route = route_to(1);
        assert_eq!(sim.measured(udp_path()), Some(MeasuredMtu { route, limit }));
    }
}

#[test]
fn only_the_reply_that_changes_a_measurement_is_reported() {
    let mut sim = Simulation::across_nat(UDP_MTU);
    let mut reported = Vec::new();
    for second in 0..200 {
        let now = Instant::from_start(Duration::from_secs(second));
        for probe in sim.prober.advance(now).probes {
            if sim.prober.handle_reply(now, probe.path, probe.sequence) {
                reported.push(probe.size);
            }
        }
    }
    assert_eq!(reported, [UDP_MTU]);
}

#[test]
fn native_paths_are_measured_at_once_when_the_cluster_starts_to_span_sites() {
    let mut sim = Simulation::new(5, &[PathKind::Plain]);
    sim.add_routes();
    sim.link(plain(index(2))).mtu = Some(1442);
    sim.prober.set_spans_sites(sim.now(), true);
    sim.run(3);
    let limits = sim.prober.measured_mtus().values().map(|it| it.limit);
    assert_eq!(Vec::from_iter(limits), [Some(1442), None, None, None, None]);
}

#[test]
fn only_encrypted_paths_of_a_small_cluster_are_probed_early_and_without_counting_loss() {
    for (peers, expected) in [(1, [0, 1, 1]), (6, [0, 0, 0])] {
        let mut sim = Simulation::new(peers, &PathKind::ALL);
        sim.add_routes();
        sim.link(udp_path()).blocked = true;
        assert_eq!(expected.map(|_| sim.tick().probes.len()), expected);
        sim.link(udp_path()).blocked = false;
        sim.run(3);
        assert_eq!(sim.report(udp_path()).loss, Some(0));
    }
}

#[test]
fn any_mtu_is_found_within_a_few_ticks_and_no_estimate_exceeds_it() {
    for mtu in (100..=UDP_MTU).step_by(7) {
        let mut sim = Simulation::across_nat(mtu);
        for _ in 0..10 {
            sim.tick();
            let usable = sim
                .measured(udp_path())
                .map(|it| it.limit.unwrap_or(UDP_MTU));
            assert!(usable <= Some(mtu), "{usable:?} exceeds {mtu}");
        }
        assert_eq!(sim.report(udp_path()).mtu, Some(mtu));
    }
}

/// Runs one second of a search on a path with traffic. The replies arrive in reverse order.
fn tick_search(search: &mut MtuSearch, second: u64, mut passes: impl FnMut(u32) -> bool) {
    let now = Instant::from_start(Duration::from_secs(second));
    if second.is_multiple_of(COUNTER_POLL_INTERVAL.as_secs()) {
        search.on_traffic(now, MtuPriority::Active);
    }
    search.advance(now);
    if search.next_round().is_some_and(|(_, due)| due <= now) {
        search.start_round(now);
        for size in search.sizes().into_iter().rev() {
            if passes(size) {
                search.on_reply(now, now, size);
            }
        }
    }
}

#[test]
fn random_loss_and_bursts_of_loss_do_not_change_a_known_mtu() {
    for (mtu, period) in (2..20).flat_map(|it| [(UDP_MTU, it), (1400, it), (1250, it)]) {
        let mut search = MtuSearch::from_safe_size(Instant::default(), UDP_MTU);
        (0..20).for_each(|second| tick_search(&mut search, second, |size| size <= mtu));
        let mut sent = 0_u32;
        for second in 20..1000 {
            tick_search(&mut search, second, |size| match second {
                ..500 => {
                    sent += 1;
                    size <= mtu && !sent.is_multiple_of(period)
                }
                // A full queue drops the large probes for three seconds.
                520.. if second % 31 < 3 => size <= 500,
                _ => size <= mtu,
            });
            assert_eq!((search.usable, search.found), (Some(mtu), Some(mtu)));
        }
    }
}

#[test]
fn search_that_loses_any_one_probe_still_ends_with_the_exact_mtu() {
    for (mtu, lost) in (1..50).flat_map(|it| [(1400, it), (1307, it), (1250, it)]) {
        let mut search = MtuSearch::from_safe_size(Instant::default(), UDP_MTU);
        let mut sent = 0;
        for second in 0..20 {
            tick_search(&mut search, second, |size| {
                sent += 1;
                size <= mtu && sent != lost
            });
        }
        assert_eq!(search.found, Some(mtu), "probe {lost} was lost");
    }
}

#[test]
fn reply_that_overtakes_larger_ones_just_before_a_tick_does_not_end_the_round() {
    let at = |millis| Instant::from_start(Duration::from_millis(millis));
    let mut search = MtuSearch::from_safe_size(at(0), UDP_MTU);
    search.start_round(at(0));
    search.on_reply(at(990), at(0), 1280);
    assert!(search.advance(at(1000)));
    search.on_reply(at(1010), at(0), UDP_MTU);
    assert_eq!(search.found, Some(UDP_MTU));
}

#[test]
fn known_mtu_outlasts_its_path_and_the_prober_but_not_its_route() {
    let mut sim = Simulation::across_nat(1400);
    sim.run(10);
    let known = sim.measured(udp_path());
    assert_eq!(known.and_then(|it| it.limit), Some(1400));
    for is_restart in [false, true] {
        sim.set_route(None);
        sim.run(5);
        if is_restart {
            sim.prober = Prober::with_measured_mtus(sim.prober.measured_mtus().clone());
        }
        sim.set_route(Some(route_to(1)));
        let bytes = sim.bytes;
        for _ in 0..10 {
            assert_eq!(sim.measured(udp_path()), known);
            sim.tick();
        }
        assert_eq!(sim.report(udp_path()).mtu, Some(1400));
        assert!(sim.bytes - bytes < 8000, "the search started from scratch");
    }
    sim.link(udp_path()).mtu = None;
    sim.set_route(Some(route_to(2)));
    sim.run(2);
    let (route, limit) = (route_to(2), None);
    assert_eq!(sim.measured(udp_path()), Some(MeasuredMtu { route, limit }));
}

#[test]
fn shrunken_path_with_traffic_is_limited_before_the_sixth_tcp_retransmission() {
    for (offset, mtu) in (0..5).flat_map(|it| [(it, 1442), (it, 1308), (it, 1200)]) {
        let (mut sim, path) = (Simulation::new(2, &PathKind::ALL), plain(index(2)));
        sim.add_routes();
        // Small packets keep passing, so only the checks can notice the change.
        (sim.link(path).traffic, sim.link(path).packet_size) = (50, 200);
        sim.run(120 + offset);
        assert_eq!(sim.measured(path).map(|it| it.limit), Some(None));
        let took = sim.shrink(path, mtu);
        assert!(took <= 12, "{took} s for {mtu} bytes");
    }
}

#[test]
fn stalled_path_among_a_thousand_busy_ones_is_limited_within_15s_and_the_budget() {
    let (mut sim, path) = (Simulation::new(999, &[PathKind::Plain]), plain(index(500)));
    sim.add_routes();
    for link in sim.links.values_mut() {
        (link.traffic, link.packet_size) = (50, MTU);
    }
    sim.run(700);
    let bytes = sim.bytes;
    sim.run(302);
    let rate = (sim.bytes - bytes) / 302;
    assert!(rate < 265, "{rate} bytes a second");
    let took = sim.shrink(path, 1308);
    assert!(took <= 15, "{took} s");
}

#[test]
fn idle_path_is_checked_twice_an_hour_and_an_outage_does_not_lower_its_mtu() {
    let mut sim = Simulation::across_nat(UDP_MTU);
    sim.run(30);
    let probes = (0..3600).flat_map(|_| sim.tick().probes);
    assert_eq!(probes.filter(|it| it.size != SMALL_PROBE_SIZE).count(), 2);
    let known = sim.measured(udp_path());
    let link = sim.link(udp_path());
    (link.blocked, link.traffic, link.packet_size) = (true, 50, UDP_MTU);
    sim.run(60);
    assert_eq!(sim.measured(udp_path()), known);
}

/// The peer follows a change of the route with a delay, and its replies are lost until then.
#[test]
fn new_route_ends_an_outage_within_a_second_of_working() {
    for (outage, peer_delay) in (10..40).flat_map(|it| [(it, 0), (it, 1), (it, 2)]) {
        let mut sim = Simulation::across_nat(UDP_MTU);
        sim.run(60);
        sim.link(udp_path()).blocked = true;
        sim.run(outage);
        let was_reachable = sim.report(udp_path()).reachable;
        sim.set_route(Some(route_to(2)));
        for _ in 0..peer_delay {
            sim.tick();
            assert_eq!(
                sim.report(udp_path()).reachable,
                was_reachable,
                "{outage} s"
            );
        }
        sim.link(udp_path()).blocked = false;
        sim.tick();
        assert_eq!(sim.report(udp_path()).reachable, Some(true), "{outage} s");
    }
}

#[test]
fn changing_routes_do_not_hide_an_outage() {
    let mut sim = Simulation::across_nat(UDP_MTU);
    sim.run(60);
    sim.link(udp_path()).blocked = true;
    for host in 2..10 {
        sim.set_route(Some(route_to(host)));
        sim.run(6);
    }
    assert_eq!(sim.report(udp_path()).reachable, Some(false));
}
