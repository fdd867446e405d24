use proptest::prelude::*;

use super::{
    cause::{Observed, Protocol, problems},
    *,
};
use crate::{cluster::log::settings::ClusterSettings, dataplane::testing::index};

const MTU: u32 = 1450;

/// What becomes of probes to one peer.
#[derive(Debug, Clone, Copy, Default)]
struct Wire {
    blocked: bool,
    /// Larger packets are lost.
    narrow: Option<u32>,
    /// Frames a second that containers send, and get answers to unless it is blocked.
    traffic: u64,
}

struct World {
    prober: Prober,
    wires: BTreeMap<PathId, Wire>,
    counted: BTreeMap<PeerIndex, Traffic>,
    seconds: u64,
    /// On the wire, by this node's probes.
    bytes: u64,
}

impl World {
    /// Peers 2 and up, with these kinds of paths each.
    fn new(peers: u32, kinds: &[PathKind]) -> Self {
        let paths = (2..2 + peers).flat_map(|peer| {
            let path = move |kind: &PathKind| PathId {
                peer: index(peer),
                kind: *kind,
            };
            kinds.iter().map(path)
        });
        let mut world = Self {
            prober: Prober::default(),
            wires: paths.map(|path| (path, Wire::default())).collect(),
            counted: BTreeMap::new(),
            seconds: 0,
            bytes: 0,
        };
        let paths = world.wires.keys().map(|path| (*path, MTU)).collect();
        world.prober.follow(world.now(), &paths);
        world
    }

    fn now(&self) -> Instant {
        Instant::from_start(Duration::from_secs(self.seconds))
    }

    fn second(&mut self) {
        let now = self.now();
        for (path, wire) in &self.wires {
            let counted = self.counted.entry(path.peer).or_default();
            counted.sent += wire.traffic;
            counted.received += if wire.blocked { 0 } else { wire.traffic };
        }
        for probe in self.prober.advance(now) {
            self.bytes += u64::from(probe.cost());
            let counted = self.counted.entry(probe.path.peer).or_default();
            counted.sent += 1;
            let wire = self.wires[&probe.path];
            if !wire.blocked && wire.narrow.is_none_or(|most| probe.size <= most) {
                counted.received += 1;
                let at = now + Duration::from_millis(2);
                self.prober.answered(at, probe.path, probe.sequence);
            }
        }
        if self.seconds.is_multiple_of(COUNTED.as_secs()) {
            self.prober.counted(now, self.counted.clone());
        }
        self.seconds += 1;
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.second();
        }
    }

    /// Seconds until the path answers, or does not.
    fn until(&mut self, path: PathId, answers: bool) -> u64 {
        let begun = self.seconds;
        while self.report(path).answers != Some(answers) {
            self.second();
            assert!(self.seconds - begun < 600, "{:?}", self.report(path));
        }
        self.seconds - begun
    }

    fn report(&self, path: PathId) -> PathReport {
        self.prober.report(path).unwrap()
    }

    fn wire(&mut self, path: PathId) -> &mut Wire {
        self.wires.get_mut(&path).unwrap()
    }
}

const fn plain(peer: PeerIndex) -> PathId {
    PathId {
        peer,
        kind: PathKind::Plain,
    }
}

#[test]
fn a_blocked_path_is_named_within_half_a_minute_and_an_opened_one_at_once() {
    let path = plain(index(2));
    for begin in 0..12 {
        let mut world = World::new(2, &PathKind::ALL);
        world.run(60 + begin);
        assert_eq!(world.report(path).answers, Some(true));
        assert_eq!(
            world.report(path).latency,
            Some(Duration::from_millis(2)),
            "{begin}"
        );
        world.wire(path).blocked = true;
        let took = world.until(path, false);
        assert!((14..30).contains(&took), "{took} s");
        let other = PathId {
            kind: PathKind::Encrypted,
            ..path
        };
        assert_eq!(world.report(other).answers, Some(true));
        world.wire(path).blocked = false;
        let took = world.until(path, true);
        assert!(took <= 6, "{took} s");
    }
}

#[test]
fn a_path_that_was_never_open_is_named_within_half_a_minute() {
    let mut world = World::new(9, &PathKind::ALL);
    for wire in world.wires.values_mut() {
        wire.blocked = true;
    }
    let took = world.until(plain(index(2)), false);
    assert!(took < 30, "{took} s");
}

#[test]
fn a_thousand_peers_cost_less_than_a_kilobyte_a_second_and_a_blocked_one_is_named_as_soon() {
    let mut world = World::new(999, &PathKind::ALL);
    world.run(1800);
    let bytes = world.bytes * 4 / 1800;
    assert!(bytes < 1000, "{bytes} bytes a second");
    let known = world.prober.reports();
    let unknown = known
        .filter(|(_, report)| report.answers != Some(true))
        .count();
    assert_eq!(unknown, 0);
    for peer in [2, 500, 1000] {
        let path = plain(index(peer));
        let wire = world.wire(path);
        (wire.blocked, wire.traffic) = (true, 3);
        let took = world.until(path, false);
        assert!(took < 30, "{took} s");
    }
}

#[test]
fn the_largest_packet_that_comes_through_is_found() {
    let path = plain(index(2));
    let mut world = World::new(2, &PathKind::ALL);
    world.run(60);
    assert_eq!(world.report(path).mtu, Some(MTU));
    assert_eq!(world.report(path).narrow(), None);
    world.wire(path).narrow = Some(1302);
    world.run(1200);
    let found = world.report(path).narrow().unwrap();
    assert!((1302 - 8..=1302).contains(&found), "{found}");
    assert_eq!(
        world.report(path).answers,
        Some(true),
        "small ones come through"
    );
    world.wire(path).narrow = None;
    world.run(120);
    assert_eq!(world.report(path).narrow(), None);
}

#[test]
fn answers_of_nobody_who_was_asked_change_nothing() {
    let mut world = World::new(1, &[PathKind::Plain]);
    world.wire(plain(index(2))).blocked = true;
    world.run(20);
    let stranger = plain(index(9));
    for sequence in 0..100 {
        let now = world.now();
        world.prober.answered(now, stranger, sequence);
    }
    assert_ne!(world.report(plain(index(2))).answers, Some(true));
    assert_eq!(world.prober.report(stranger), None);
}

#[test]
fn who_is_heard_and_does_not_answer_does_not_hear() {
    let path = plain(index(2));
    let mut world = World::new(1, &[PathKind::Plain]);
    world.run(30);
    world.wire(path).blocked = true;
    // Its own probes arrive.
    while world.report(path).answers == Some(true) {
        world.counted.get_mut(&path.peer).unwrap().received += 1;
        world.second();
    }
    assert!(world.prober.hears(world.now(), path));
    world.run(30);
    assert!(!world.prober.hears(world.now(), path));
}

#[test]
fn a_fault_of_many_is_one_problem_in_words() {
    let settings = ClusterSettings::default();
    let silent = PathReport {
        answers: Some(false),
        loss: Some(100),
        latency: None,
        mtu: None,
        wanted: MTU,
    };
    let observed = |name, kind, report| Observed {
        name,
        kind,
        report,
        protocol: Protocol::of(kind, &settings),
        control: 7790,
        hears: false,
    };
    let found = problems([observed("host-3", PathKind::Plain, silent)]);
    assert_eq!(
        found[0].message,
        "host-3 receives this node's traffic on port 7790 but not on UDP 4789 (VXLAN): containers \
         on this host and containers there cannot reach each other"
    );
    assert!(found[0].remedy.starts_with("allow UDP 4789"), "{found:?}");
    let all = ["a", "b", "c", "d"].map(|name| observed(name, PathKind::Encrypted, silent));
    let found = problems(all);
    assert_eq!(found.len(), 1);
    assert!(
        found[0].message.starts_with(
            "a, b and 2 other nodes receive this node's traffic on port 7790 but not on IP protocol 50"
        ),
        "{found:?}"
    );
    let narrow = PathReport {
        answers: Some(true),
        mtu: Some(1200),
        ..silent
    };
    let found = problems([observed("a", PathKind::Plain, narrow)]);
    assert!(
        found[0].message.contains("larger than 1200 bytes"),
        "{found:?}"
    );
    let told = PathReport {
        mtu: Some(1300),
        ..narrow
    };
    assert_eq!(problems([observed("a", PathKind::Plain, told)]), []);
    let good = PathReport {
        mtu: Some(MTU),
        ..narrow
    };
    assert_eq!(problems([observed("a", PathKind::Plain, good)]), []);
}

proptest! {
    /// Whatever is lost: only a path that was silent for long is called blocked, and the budget holds.
    #[test]
    fn lost_probes_alone_are_no_blocked_path(
        lost in prop::collection::vec(prop::bool::weighted(0.6), 300),
        peers in 1_u32..5,
    ) {
        let mut world = World::new(peers, &[PathKind::Plain]);
        let path = plain(index(2));
        // When a probe was last answered.
        let mut answered = 0;
        for lost in lost {
            world.wire(path).blocked = lost;
            let before = world.counted.get(&path.peer).map(|counted| counted.received);
            let was = world.report(path);
            world.second();
            let report = world.report(path);
            if !lost && world.counted.get(&path.peer).map(|counted| counted.received) != before {
                answered = world.seconds;
            }
            if report.answers == Some(false) && was.answers != Some(false) {
                prop_assert!(world.seconds - answered >= 14);
            }
            prop_assert!(report.loss.is_none_or(|loss| loss <= 100));
        }
        let most = u64::from(BUDGET + SMALL_BUDGET + SEARCH) * 300 + 4 * u64::from(SAVED);
        prop_assert!(world.bytes <= most, "{} bytes", world.bytes);
    }
}
