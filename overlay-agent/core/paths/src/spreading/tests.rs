//! Runs the state machine against a model of a host with eight CPUs and one receive queue each.

use overlay_ebpf::{
    abi::{LanePorts, LaneStats},
    packet::flow,
};

use super::{SpreadingEvent as Event, *};
use crate::traversal::{RouteReason, Transport};

const CPUS: usize = 8;
/// The bytes of native ESP that one CPU decrypts per second.
const CPU_RATE: f64 = 500e6;
const UDP_EFFICIENCY: f64 = 0.73;
const SENDER: u32 = 7;

struct Model {
    spreading: Spreading,
    now: Instant,
    counters: Counters,
    is_busy: bool,
    request: SpreadRequest,
    events: Vec<Event>,
    host: ReceivingHost,
    /// The key of the NIC's hash function.
    key: u64,
    queues: usize,
    hashes_spi: bool,
    streams: u64,
    /// The most that the streams send together, in bytes per second.
    demand: f64,
    passes_udp: bool,
    forced: Option<Transport>,
    /// False for a sender that runs release 0.6.
    changes_ports: bool,
    /// Whether one lane carries nothing in a fifth of the steps, as in a retransmission timeout.
    has_stalls: bool,
    /// The time after which a request for ports affects the packets that arrive.
    port_delay: Duration,
    /// The requested ports, with the time of each request.
    port_requests: Vec<(Instant, LanePorts)>,
    /// The ports of the latest packets.
    ports: LanePorts,
    /// The rate of each CPU in the latest step.
    rates: [f64; CPUS],
}

impl Model {
    fn new(key: u64) -> Self {
        Self {
            spreading: Spreading::default(),
            now: Instant::default(),
            counters: Counters {
                softirq_times: (0..CPUS).map(|cpu| (cpu, Duration::ZERO)).collect(),
                lanes: vec![vec![LaneStats::default(); CPUS]],
            },
            is_busy: false,
            request: SpreadRequest::default(),
            events: Vec::new(),
            host: ReceivingHost {
                queues: Some(CPUS),
                may_try_udp: true,
            },
            key,
            queues: CPUS,
            hashes_spi: false,
            streams: 128,
            demand: f64::MAX,
            passes_udp: true,
            forced: None,
            changes_ports: true,
            has_stalls: false,
            port_delay: Duration::ZERO,
            port_requests: Vec::new(),
            ports: LanePorts::UNCHANGED,
            rates: [0.0; CPUS],
        }
    }

    fn route(&self) -> PeerRoute {
        let direct = PeerRoute::direct(([192, 0, 2, 7], 7790).into());
        let (transport, reason) = match (self.forced, self.request.wants_udp) {
            (Some(transport), _) => (transport, RouteReason::Forced),
            (None, true) if self.passes_udp => (Transport::Udp, RouteReason::Throughput),
            _ => return direct,
        };
        PeerRoute {
            transport,
            reason,
            spreads_lanes: transport == Transport::Udp,
            ..direct
        }
    }

    fn queue_of(&self, lane: u32) -> usize {
        let ports = match self.changes_ports {
            true => self.ports,
            false => LanePorts::UNCHANGED,
        };
        let port = lane + u32::from(ports.offset_for(lane));
        let hash = match self.route().transport {
            Transport::Udp => flow::mix(self.key, port.into()),
            Transport::Esp if self.hashes_spi => lane & 3 | lane >> 1 & 4,
            Transport::Esp => 0,
        };
        hash as usize % self.queues
    }

    fn step(&mut self) {
        let elapsed = self.spreading.interval();
        self.port_requests.push((self.now, self.request.ports));
        let has_arrived = |it: &&(Instant, _)| it.0 + self.port_delay < self.now + elapsed;
        let arrived = self.port_requests.iter().rfind(has_arrived);
        self.ports = arrived.map_or(self.ports, |it| it.1);
        let lanes = if self.is_busy { 16 } else { 8 };
        let lanes = overlay_ebpf::abi::express::heavy_lanes(lanes);
        let lane_of = |stream| u32::from(flow::lane(flow::mix(1, stream) | 1, lanes));
        let mut lanes = Vec::from_iter((0..self.streams).map(lane_of));
        let time = self.now.since(Instant::default()).as_millis() as u64;
        let random = flow::mix(self.key, time);
        if self.has_stalls && random.is_multiple_of(5) {
            let stalled = lanes[random as usize / 5 % lanes.len()];
            lanes.retain(|lane| *lane != stalled);
        }
        let queues = Vec::from_iter(lanes.iter().map(|lane| self.queue_of(*lane)));
        let capacity = match self.route().transport {
            Transport::Udp => CPU_RATE * UDP_EFFICIENCY,
            Transport::Esp => CPU_RATE,
        };
        self.rates = [0.0; CPUS];
        for (lane, &queue) in lanes.iter().zip(&queues) {
            let sharing = queues.iter().filter(|it| **it == queue).count();
            let rate = (capacity / sharing as f64).min(self.demand / self.streams as f64);
            let bytes = (rate * elapsed.as_secs_f64()) as u32;
            self.counters.lanes[0][queue].count(SENDER << 12 | lane, queue as u16, bytes);
            self.rates[queue] += rate;
        }
        for (cpu, time) in &mut self.counters.softirq_times {
            *time += elapsed.mul_f64(self.rates[*cpu] / capacity);
        }
        self.now = self.now + elapsed;
        let (counters, route) = (self.counters.clone(), self.route());
        let decisions = (self.spreading).update(self.now, counters, self.host, |_| Some(route));
        if let Some(request) = decisions.requests.values().next() {
            (self.is_busy, self.request) = (request.is_some(), request.unwrap_or_default());
        }
        self.events.extend(decisions.events.iter().map(|it| it.1));
    }

    /// Runs for `seconds`, and returns the new events.
    fn run(&mut self, seconds: u64) -> Vec<Event> {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.step();
        }
        std::mem::take(&mut self.events)
    }

    fn used_cpus(&self) -> usize {
        self.rates.iter().filter(|rate| **rate > 0.0).count()
    }
}

fn count_trials(events: &[Event]) -> usize {
    let is_trial = |it: &&Event| matches!(it, Event::TrialStarted { .. });
    events.iter().filter(is_trial).count()
}

#[test]
fn limited_pair_uses_all_queues_within_30_seconds_and_then_stays() {
    for key in 0..100 {
        let mut model = Model::new(key);
        let events = model.run(30 - IDLE_INTERVAL.as_secs());
        assert!(
            matches!(
                events[..],
                [Event::AllLanes, Event::TrialStarted { cpu: 0 }, ..]
            ) && matches!(events.last(), Some(Event::Kept { percent: 500.. })),
            "key {key}: {events:?}"
        );
        assert_eq!((model.used_cpus(), model.run(600)), (CPUS, vec![]), "{key}");
    }
}

#[test]
fn stalled_lane_does_not_end_the_search_for_ports() {
    let is_perfect = |key: &u64| {
        let mut model = Model::new(*key);
        model.has_stalls = true;
        model.run(30);
        model.has_stalls = false;
        model.step();
        model.used_cpus() == CPUS
    };
    let perfect = (0..200).filter(is_perfect).count();
    assert_eq!(perfect, 200);
}

#[test]
fn search_succeeds_although_new_ports_take_effect_late() {
    for milliseconds in [700, 1200, 1700] {
        let is_perfect = |key: &u64| {
            let mut model = Model::new(*key);
            model.port_delay = Duration::from_millis(milliseconds);
            let is_kept = |_| matches!(model.run(1).last(), Some(Event::Kept { .. }));
            assert!((0..90).any(is_kept), "key {key}");
            model.run(2);
            model.used_cpus() == CPUS
        };
        let perfect = (0..100).filter(is_perfect).count();
        assert_eq!(perfect, 100, "with a delay of {milliseconds} ms");
    }
}

#[test]
fn lane_that_was_idle_during_the_search_gets_a_queue_without_a_pause() {
    for key in 0..100 {
        let mut model = Model::new(key);
        model.streams = 6;
        model.run(20);
        model.streams = 128;
        model.run(20);
        assert_eq!(model.used_cpus(), CPUS, "key {key}");
    }
}

#[test]
fn lanes_are_divided_evenly_among_fewer_queues() {
    for queues in 2..CPUS {
        let mut model = Model::new(1);
        (model.queues, model.host.queues) = (queues, Some(queues));
        model.run(30);
        assert_eq!(model.used_cpus(), queues);
        let lanes = [0, 1, 2, 3, 8, 9, 10, 11].map(|lane| model.queue_of(lane));
        let most = (0..queues).map(|queue| lanes.iter().filter(|it| **it == queue).count());
        assert_eq!(most.max(), Some(8usize.div_ceil(queues)));
    }
}

#[test]
fn udp_is_not_tried_unless_one_cpu_limits_several_lanes() {
    let changes: [fn(&mut Model); 4] = [
        |it| it.streams = 1,
        |it| it.demand = CPU_RATE / 2.0,
        |it| it.hashes_spi = true,
        |it| it.host.may_try_udp = false,
    ];
    for change in changes {
        let mut model = Model::new(1);
        change(&mut model);
        assert_eq!(model.run(600), [Event::AllLanes]);
    }
}

#[test]
fn only_a_busy_pair_has_all_lanes() {
    let mut model = Model::new(1);
    model.demand = 1e6;
    assert_eq!((model.run(60), model.is_busy), (vec![], false));
    model.demand = 20e6;
    assert_eq!(model.run(4), [Event::AllLanes]);
    model.demand = 0.0;
    assert_eq!((model.run(590), model.is_busy), (vec![], true));
    assert_eq!(model.run(20), [Event::UsualLanes]);
    assert_eq!(model.request, SpreadRequest::default());
    assert!(!model.spreading.has_busy_pairs());
}

#[test]
fn trial_without_gain_ends_quickly_and_is_repeated_ever_more_rarely() {
    let mut model = Model::new(1);
    (model.queues, model.host.queues) = (1, None);
    let events = model.run(14);
    assert_eq!(events.last(), Some(&Event::NoGain { percent: 73 }));
    assert_eq!(model.request, SpreadRequest::default());
    assert_eq!(count_trials(&model.run(4 * 3600)), 4);
}

#[test]
fn blocked_udp_ends_a_trial_and_a_kept_change() {
    let mut model = Model::new(1);
    model.passes_udp = false;
    assert_eq!(model.run(14).last(), Some(&Event::UdpUnavailable));
    model.passes_udp = true;
    assert!(matches!(model.run(640).last(), Some(Event::Kept { .. })));
    model.passes_udp = false;
    assert_eq!(model.run(590), [Event::UdpUnavailable]);
}

#[test]
fn one_stream_returns_to_native_esp() {
    let mut model = Model::new(1);
    model.run(30);
    model.streams = 1;
    assert_eq!(model.run(34), [Event::NoLongerNeeded]);
    assert_eq!(model.route().transport, Transport::Esp);
}

#[test]
fn periodic_load_stops_causing_switches() {
    let mut model = Model::new(1);
    let mut events = Vec::new();
    for _ in 0..30 {
        for (demand, seconds) in [(f64::MAX, 40), (0.0, 100)] {
            model.demand = demand;
            events.extend(model.run(seconds));
        }
    }
    assert_eq!(count_trials(&events), 3, "{events:?}");
}

#[test]
fn sender_of_release_0_6_keeps_udp_with_its_fixed_ports() {
    let mut model = Model::new(1);
    model.changes_ports = false;
    let events = model.run(20);
    assert!(matches!(events[2..], [Event::Kept { .. }]), "{events:?}");
    assert_eq!(model.run(3600), []);
}

#[test]
fn forced_udp_is_balanced_without_a_trial() {
    let mut model = Model::new(1);
    model.forced = Some(Transport::Udp);
    let events = model.run(120);
    assert_eq!((model.used_cpus(), count_trials(&events)), (CPUS, 0));
    assert!(!model.request.wants_udp);
}

#[test]
fn new_transport_setting_ends_a_trial_or_a_kept_change_without_blaming_the_firewall() {
    for transport in [Transport::Esp, Transport::Udp] {
        for seconds in [9, 60] {
            let mut model = Model::new(1);
            assert_eq!(count_trials(&model.run(seconds)), 1);
            (model.forced, model.host.may_try_udp) = (Some(transport), false);
            let events = model.run(60);
            assert!(!events.contains(&Event::UdpUnavailable), "{events:?}");
            assert!(!model.request.wants_udp);
        }
    }
}

#[test]
fn number_of_busy_pairs_is_bounded_and_removed_peers_are_forgotten() {
    let mut model = Model::new(1);
    let route = model.route();
    let mut update = |seconds: u64, route: Option<PeerRoute>| {
        let entry = |sender| {
            let mut stats = LaneStats::default();
            stats.count(sender << 12, 0, seconds as u32 * 20_000_000);
            vec![stats]
        };
        model.counters.lanes = (1..=LaneStats::ENTRIES).map(entry).collect();
        let (now, counters) = (Duration::from_secs(seconds), model.counters.clone());
        let spreading = &mut model.spreading;
        let decisions = spreading.update(Instant::from_start(now), counters, model.host, |_| route);
        (decisions.requests.len(), spreading.has_busy_pairs())
    };
    assert_eq!(update(1, Some(route)), (0, false));
    assert_eq!(update(3, Some(route)), (MAX_BUSY_PAIRS, true));
    assert_eq!(update(5, None), (0, false));
}
