//! Tests how quickly the MTU of a new, a known and a shrunken path is found.

use overlay_dataplane::path_mtu::{MeasuredMtu, PathRoute};

use super::*;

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

    fn add_routes(&mut self) {
        let route = PathRoute {
            is_in_udp: false,
            ..route_to(1)
        };
        let routes = self.links.keys().map(|path| (*path, route)).collect();
        self.prober.set_routes(self.now(), &routes);
    }

    fn measured(&self, path: PathId) -> Option<MeasuredMtu> {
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
fn any_mtu_is_found_within_a_few_ticks_and_no_estimate_exceeds_it() {
    for mtu in (100..=UDP_MTU).step_by(7) {
        let mut sim = Simulation::across_nat(mtu);
        for _ in 0..7 {
            sim.tick();
            let usable = sim
                .measured(udp_path())
                .map(|it| it.limit.unwrap_or(UDP_MTU));
            assert!(usable <= Some(mtu), "{usable:?} exceeds {mtu}");
        }
        let found = sim.report(udp_path()).mtu.unwrap();
        assert!((mtu - 7..=mtu).contains(&found), "{found} for {mtu}");
    }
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
        assert!(sim.bytes - bytes < 6000, "the search started from scratch");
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
        assert_eq!(sim.measured(path), None);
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
fn idle_path_is_checked_once_a_minute_and_an_outage_does_not_lower_its_mtu() {
    let mut sim = Simulation::across_nat(UDP_MTU);
    sim.run(30);
    let probes = (0..120).flat_map(|_| sim.tick().probes);
    assert_eq!(probes.filter(|it| it.size != SMALL_PROBE_SIZE).count(), 2);
    let known = sim.measured(udp_path());
    let link = sim.link(udp_path());
    (link.blocked, link.traffic, link.packet_size) = (true, 50, UDP_MTU);
    sim.run(60);
    assert_eq!(sim.measured(udp_path()), known);
}
