//! Tests of the prober against simulated links, and of the resulting problem messages.

mod backends;
mod new_paths;
mod path_mtu;
mod watched;

use overlay_cluster::log::settings::ClusterSettings;
use overlay_dataplane::testing::index;
use proptest::prelude::*;

use super::{
    cause::{Evidence, ObservedPath, WireProtocol, problems},
    schedule::*,
    *,
};

const MTU: u32 = 1450;

/// The simulated behaviour of one path to a peer.
#[derive(Debug, Clone, Copy, Default)]
struct SimulatedLink {
    blocked: bool,
    /// The path MTU. Larger probes are lost.
    mtu: Option<u32>,
    /// The frames per second that containers send. Each frame gets a response unless the link is
    /// blocked.
    traffic: u64,
    /// The size of those frames. Their responses have no size.
    packet_size: u32,
    /// The result of a connection attempt to the peer's agent. `None` if it gets no response.
    agent: Option<ConnectOutcome>,
}

struct Simulation {
    prober: Prober,
    links: BTreeMap<PathId, SimulatedLink>,
    counters: BTreeMap<PeerIndex, TrafficCounters>,
    seconds: u64,
    /// The total bytes that this node's probes have used on the wire.
    bytes: u64,
}

impl Simulation {
    /// Creates a simulation with `peers` peers, numbered from 2. Each peer has one path of each
    /// kind in `kinds`.
    fn new(peers: u32, kinds: &[PathKind]) -> Self {
        let paths = (2..2 + peers).flat_map(|peer| {
            let path = move |kind: &PathKind| PathId {
                peer: index(peer),
                kind: *kind,
            };
            kinds.iter().map(path)
        });
        let mut sim = Self {
            prober: Prober::default(),
            links: paths.map(|path| (path, SimulatedLink::default())).collect(),
            counters: BTreeMap::new(),
            seconds: 0,
            bytes: 0,
        };
        let paths = sim.links.keys().map(|path| (*path, MTU)).collect();
        sim.prober.set_paths(sim.now(), &paths);
        sim
    }

    fn now(&self) -> Instant {
        Instant::from_start(Duration::from_secs(self.seconds))
    }

    /// Runs for one second, and returns the work of that round.
    fn tick(&mut self) -> Round {
        let now = self.now();
        for (path, link) in &self.links {
            let counters = self.counters.entry(path.peer).or_default();
            counters.sent += link.traffic;
            counters.byte_surplus += link.traffic as i64 * i64::from(link.packet_size);
            let is_lost = link.blocked || link.mtu.is_some_and(|max| link.packet_size > max);
            counters.received += if is_lost { 0 } else { link.traffic };
        }
        let round = self.prober.advance(now);
        for &peer in &round.connects {
            let outcome = self.links[&plain(peer)]
                .agent
                .unwrap_or(ConnectOutcome::NoResponse);
            self.prober.handle_connect_outcome(peer, outcome);
        }
        self.deliver(now, &round.probes);
        if self.seconds.is_multiple_of(COUNTER_POLL_INTERVAL.as_secs()) {
            self.prober.update_counters(now, self.counters.clone());
        }
        self.seconds += 1;
        round
    }

    /// Sends `probes` over their links, and passes the replies to the prober.
    fn deliver(&mut self, now: Instant, probes: &[Probe]) {
        for probe in probes {
            self.bytes += u64::from(Probe::wire_size(probe.path, probe.size));
            let counters = self.counters.entry(probe.path.peer).or_default();
            counters.sent += 1;
            let link = self.links[&probe.path];
            if !link.blocked && link.mtu.is_none_or(|max| probe.size <= max) {
                counters.received += 1;
                let at = now + Duration::from_millis(2);
                self.prober.handle_reply(at, probe.path, probe.sequence);
            } else {
                counters.byte_surplus += i64::from(probe.size) + 14;
            }
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.tick();
        }
    }

    /// Runs until the path's reachability equals `reachable`, and returns the elapsed seconds.
    fn run_until_reachability(&mut self, path: PathId, reachable: bool) -> u64 {
        let started = self.seconds;
        while self.report(path).reachable != Some(reachable) {
            self.tick();
            assert!(self.seconds - started < 600, "{:?}", self.report(path));
        }
        self.seconds - started
    }

    fn report(&self, path: PathId) -> PathReport {
        self.prober.report(path).unwrap()
    }

    fn link(&mut self, path: PathId) -> &mut SimulatedLink {
        self.links.get_mut(&path).unwrap()
    }
}

const fn plain(peer: PeerIndex) -> PathId {
    PathId {
        peer,
        kind: PathKind::Plain,
    }
}

#[test]
fn path_to_a_returning_agent_is_blocked_only_if_new_probes_are_lost() {
    let path = plain(index(2));
    for (absence, stays_blocked) in (10..40).flat_map(|it| [(it, false), (it, true)]) {
        let mut sim = Simulation::new(2, &[PathKind::Plain]);
        sim.run(60);
        sim.link(path).blocked = true;
        sim.run(absence);
        sim.link(path).blocked = stays_blocked;
        sim.prober.handle_peer_return(sim.now(), path.peer);
        for _ in 0..10 {
            assert_ne!(sim.report(path).reachable, Some(false), "{absence} s");
            sim.tick();
        }
        assert!(sim.run_until_reachability(path, !stays_blocked) <= 20);
    }
}

#[test]
fn blocked_path_is_detected_within_30s_and_its_recovery_is_detected_quickly() {
    let path = plain(index(2));
    for offset in 0..12 {
        let mut sim = Simulation::new(2, &PathKind::ALL);
        sim.run(60 + offset);
        assert_eq!(sim.report(path).reachable, Some(true));
        assert_eq!(
            sim.report(path).latency,
            Some(Duration::from_millis(2)),
            "{offset}"
        );
        sim.link(path).blocked = true;
        let took = sim.run_until_reachability(path, false);
        assert!((14..30).contains(&took), "{took} s");
        let other = PathId {
            kind: PathKind::Encrypted,
            ..path
        };
        assert_eq!(sim.report(other).reachable, Some(true));
        sim.link(path).blocked = false;
        let took = sim.run_until_reachability(path, true);
        assert!(took <= 6, "{took} s");
    }
}

#[test]
fn never_reachable_path_is_detected_within_30s() {
    let mut sim = Simulation::new(9, &PathKind::ALL);
    for link in sim.links.values_mut() {
        link.blocked = true;
    }
    let took = sim.run_until_reachability(plain(index(2)), false);
    assert!(took < 30, "{took} s");
}

#[test]
fn thousand_peers_cost_under_1kb_per_second_with_fast_detection() {
    let mut sim = Simulation::new(999, &PathKind::ALL);
    sim.run(1800);
    let bytes = sim.bytes * 4 / 1800;
    assert!(bytes < 1000, "{bytes} bytes a second");
    let known = sim.prober.reports();
    let unknown = known
        .filter(|(_, report)| report.reachable != Some(true))
        .count();
    assert_eq!(unknown, 0);
    for peer in [2, 500, 1000] {
        let path = plain(index(peer));
        let link = sim.link(path);
        (link.blocked, link.traffic) = (true, 3);
        let took = sim.run_until_reachability(path, false);
        assert!(took < 30, "{took} s");
    }
}

#[test]
fn path_mtu_is_discovered() {
    let path = plain(index(2));
    let mut sim = Simulation::new(2, &PathKind::ALL);
    sim.run(60);
    assert_eq!(sim.report(path).mtu, Some(MTU));
    assert_eq!(sim.report(path).reduced_mtu(), None);
    sim.link(path).mtu = Some(1302);
    sim.run(1900);
    let found = sim.report(path).reduced_mtu().unwrap();
    assert!((1302 - 8..=1302).contains(&found), "{found}");
    assert_eq!(
        sim.report(path).reachable,
        Some(true),
        "small probes still get replies"
    );
    sim.link(path).mtu = None;
    sim.run(120);
    assert_eq!(sim.report(path).reduced_mtu(), None);
}

#[test]
fn unsolicited_replies_are_ignored() {
    let mut sim = Simulation::new(1, &[PathKind::Plain]);
    sim.link(plain(index(2))).blocked = true;
    sim.run(20);
    let (path, unknown_path) = (plain(index(2)), plain(index(9)));
    let now = sim.now();
    for sequence in 0..100 {
        sim.prober.handle_reply(now, unknown_path, sequence);
        sim.prober.handle_reply(now, path, 100 + sequence);
    }
    // The first probe is older than the limit for late replies.
    sim.prober.handle_reply(now, path, 1);
    assert_eq!(sim.report(path).reachable, Some(false));
    assert_eq!(sim.prober.report(unknown_path), None);

    sim.prober.handle_reply(now, path, 5);
    assert_eq!(sim.report(path).reachable, Some(true));
}

#[test]
fn one_way_block_is_detected_from_receive_counters() {
    let path = plain(index(2));
    let mut sim = Simulation::new(1, &[PathKind::Plain]);
    sim.run(30);
    sim.link(path).blocked = true;
    // The peer's own probes still arrive.
    while sim.report(path).reachable == Some(true) {
        sim.counters.get_mut(&path.peer).unwrap().received += 1;
        sim.tick();
    }
    assert!(sim.prober.receives_from_peer(sim.now(), path));
    sim.run(30);
    assert!(!sim.prober.receives_from_peer(sim.now(), path));
}

#[test]
fn same_fault_on_many_paths_is_reported_as_one_problem() {
    let settings = ClusterSettings::default();
    let unreachable = PathReport {
        reachable: Some(false),
        loss: Some(100),
        latency: None,
        mtu: None,
        endpoint_mtu: MTU,
    };
    let observed = |name, kind, report| ObservedPath {
        name,
        kind,
        report,
        protocol: WireProtocol::for_path(kind, &settings),
        address: ([203, 0, 113, 7], 7790).into(),
        evidence: Evidence::RespondsOnTcp(7790),
        receives_from_peer: false,
    };
    let found = problems([observed("host-3", PathKind::Plain, unreachable)]);
    assert_eq!(
        found[0].description(),
        "host-3 receives this node's traffic on TCP 7790 but not on UDP 4789 (VXLAN): containers \
         on this host and containers there cannot reach each other"
    );
    assert!(
        found[0].message().remedy().contains("allow UDP 4789"),
        "{found:?}"
    );
    assert!(
        !found[0].message().remedy().contains("checksum"),
        "{found:?}"
    );
    for (kind, is_udp) in [(PathKind::Plain, true), (PathKind::Encrypted, false)] {
        let found = problems([ObservedPath {
            address: "[2001:db8::3]:7790".parse().unwrap(),
            ..observed("host-3", kind, unreachable)
        }]);
        assert_eq!(
            found[0].message().remedy().contains("checksum"),
            is_udp,
            "{found:?}"
        );
    }
    // Without a response at the same address, nothing points to a firewall.
    for (evidence, advice) in [
        (Evidence::Inconclusive, "the address is current"),
        (Evidence::KeysPending, "overlay keys status"),
    ] {
        let found = problems([ObservedPath {
            evidence,
            ..observed("host-3", PathKind::Encrypted, unreachable)
        }]);
        let text = found[0].message();
        let (message, remedy) = (text.description(), text.remedy());
        assert!(
            message.starts_with("probes to host-3 at 203.0.113.7 over IP protocol 50")
                && remedy.contains(advice)
                && !remedy.contains("firewall"),
            "{found:?}"
        );
    }
    let found = problems([ObservedPath {
        evidence: Evidence::AddressesUnleased,
        address: "[2001:db8::3]:7790".parse().unwrap(),
        ..observed("host-3", PathKind::Plain, unreachable)
    }]);
    assert!(
        found[0].description().contains("no leased address"),
        "{found:?}"
    );
    assert!(!found[0].message().remedy().contains("UDP"), "{found:?}");
    let all = ["a", "b", "c", "d"].map(|name| observed(name, PathKind::Encrypted, unreachable));
    let found = problems(all);
    assert_eq!(found.len(), 1);
    assert!(
        found[0].description().starts_with(
            "a, b and 2 other nodes receive this node's traffic on TCP 7790 but not on IP protocol 50"
        ),
        "{found:?}"
    );
    let narrow = PathReport {
        reachable: Some(true),
        mtu: Some(1200),
        ..unreachable
    };
    let found = problems([observed("a", PathKind::Plain, narrow)]);
    assert!(
        found[0].description().contains("larger than 1200 bytes"),
        "{found:?}"
    );
    let above_minimum = PathReport {
        mtu: Some(1300),
        ..narrow
    };
    assert_eq!(
        problems([observed("a", PathKind::Plain, above_minimum)]),
        []
    );
    let good = PathReport {
        mtu: Some(MTU),
        ..narrow
    };
    assert_eq!(problems([observed("a", PathKind::Plain, good)]), []);
}

proptest! {
    /// For any loss pattern, a path is reported as blocked only after a long time without replies,
    /// and the byte budget is respected.
    #[test]
    fn sporadic_loss_does_not_mark_path_blocked(
        lost in prop::collection::vec(prop::bool::weighted(0.6), 300),
        peers in 1_u32..5,
    ) {
        let mut sim = Simulation::new(peers, &[PathKind::Plain]);
        let path = plain(index(2));
        // The time of the last reply, in seconds.
        let mut answered = 0;
        for lost in lost {
            sim.link(path).blocked = lost;
            let before = sim.counters.get(&path.peer).map(|counters| counters.received);
            let was = sim.report(path);
            sim.tick();
            let report = sim.report(path);
            if !lost && sim.counters.get(&path.peer).map(|counters| counters.received) != before {
                answered = sim.seconds;
            }
            if report.reachable == Some(false) && was.reachable != Some(false) {
                prop_assert!(sim.seconds - answered >= 14);
            }
            prop_assert!(report.loss.is_none_or(|loss| loss <= 100));
        }
        let max = u64::from(TOTAL_BYTE_RATE + SMALL_BYTE_RATE + MTU_SEARCH_BYTE_RATE) * 300 + 4 * u64::from(SMALL_BURST_BYTES);
        prop_assert!(sim.bytes <= max, "{} bytes", sim.bytes);
    }
}

#[test]
fn isolation_is_noticed_before_every_path_is_found_blocked() {
    let mut sim = Simulation::new(100, &[PathKind::Plain]);
    assert!(!sim.prober.reaches_any_peer(sim.now()));
    sim.run(300);
    assert!(sim.prober.reaches_any_peer(sim.now()));
    for link in sim.links.values_mut() {
        link.blocked = true;
    }
    sim.run(40);
    assert!(
        sim.prober
            .reports()
            .any(|(_, it)| it.reachable == Some(true))
    );
    assert!(!sim.prober.reaches_any_peer(sim.now()));
}

#[test]
fn peer_that_stops_responding_to_traffic_is_probed_at_once() {
    let mut sim = Simulation::new(1, &[PathKind::Plain]);
    sim.run(6);
    let now = sim.now();
    let mut probes_after = |sent, received| {
        let counters = TrafficCounters {
            sent,
            received,
            byte_surplus: 0,
        };
        sim.prober.update_counters(now, [(index(2), counters)]);
        sim.prober.advance(now).probes.len()
    };
    assert_eq!(probes_after(5, 5), 0);
    assert_eq!(probes_after(5, 5), 0);
    assert_eq!(probes_after(9, 5), 1);
}
