//! Simulates the senders of one peer's express lane.

use overlay_ebpf::{
    abi::express::{CAPACITY, FlowBucket, Load, Packet, Usage},
    packet::flow,
};
use proptest::prelude::*;

const SECOND: u64 = 1_000_000_000;
const TICK: u64 = 1 << 26;
const REPLAY_WINDOW: usize = 4096;
const PEER: u64 = 7;

/// Flows of one endpoint that send equal packets at a constant rate.
#[derive(Debug, Clone)]
struct Group {
    endpoint: u32,
    flows: u64,
    per_second: u64,
    len: u32,
    is_tcp: bool,
    seconds: std::ops::Range<u64>,
}

const fn small(endpoint: u32, flows: u64, per_second: u64) -> Group {
    Group {
        endpoint,
        flows,
        per_second,
        len: 130,
        is_tcp: false,
        seconds: 0..10,
    }
}

const fn full(flows: u64, per_second: u64, is_tcp: bool) -> Group {
    Group {
        len: 1420,
        is_tcp,
        ..small(1, flows, per_second)
    }
}

struct Sent {
    time: u64,
    group: usize,
    is_express: bool,
    /// Whether the flow's previous packet took another lane.
    has_changed_lane: bool,
}

fn simulate(groups: &[Group]) -> Vec<Sent> {
    let mut packets = Vec::new();
    for (number, group) in groups.iter().enumerate() {
        let gap = SECOND / group.per_second;
        for flow in 0..group.flows {
            let hash = flow::mix(number as u64, flow) & !1 | u32::from(group.is_tcp);
            let first = group.seconds.start * SECOND + u64::from(hash) % gap;
            let times = (first..group.seconds.end * SECOND).step_by(gap as usize);
            packets.extend(times.map(|time| (time, number, flow as usize, hash)));
        }
    }
    packets.sort_unstable();
    let mut buckets = vec![FlowBucket::default(); FlowBucket::ENTRIES];
    let mut usage = vec![Usage::default(); Usage::ENTRIES];
    let mut was_heavy = Vec::from_iter(groups.iter().map(|it| vec![false; it.flows as usize]));
    let send = |(time, group, flow, hash): (u64, usize, usize, u32)| {
        let Group { endpoint, len, .. } = groups[group];
        let packet = Packet::new(hash, time, len, 1, len > 1400);
        let counters = [0, endpoint].map(|ifindex| Usage::index(PEER, ifindex) as usize);
        let [lane, sender] = counters.map(|index| usage[index].at(packet.tick).units());
        let bucket = &mut buckets[FlowBucket::index(endpoint, hash) as usize];
        let units = bucket.admit(&packet, Load { lane, sender });
        assert!(lane + units <= CAPACITY);
        for index in counters {
            usage[index] = Usage(usage[index].at(packet.tick).0 + u64::from(units));
        }
        let is_express = units != 0;
        Sent {
            time,
            group,
            is_express,
            has_changed_lane: std::mem::replace(&mut was_heavy[group][flow], !is_express)
                == is_express,
        }
    };
    packets.into_iter().map(send).collect()
}

/// Returns the share of a group's packets from the second `start` on for which `select` is true.
fn share(sent: &[Sent], group: usize, start: u64, select: fn(&Sent) -> bool) -> f64 {
    let packets = sent.iter().filter(|it| it.group == group);
    let packets = Vec::from_iter(packets.filter(|it| it.time >= start * SECOND));
    packets.iter().filter(|it| select(it)).count() as f64 / packets.len() as f64
}

#[test]
fn light_flows_stay_on_the_express_lane_while_heavy_flows_of_their_endpoint_leave_it() {
    let video = full(1, 50, false);
    for heavy in [
        full(8, 2000, true),
        full(64, 26, true),
        full(1, 4000, false),
        small(1, 1, 20_000),
    ] {
        let sent = simulate(&[small(1, 40, 10), video.clone(), heavy.clone()]);
        let express = |group, start| share(&sent, group, start, |it| it.is_express);
        let shares = [express(0, 0), express(1, 2), express(2, 3)];
        assert_eq!(shares, [1.0, 1.0, 0.0], "{heavy:?}");
    }
}

#[test]
fn busy_connection_with_small_requests_stays_on_the_express_lane() {
    let sent = simulate(&[small(1, 1, 3000), full(8, 2000, true)]);
    assert_eq!(share(&sent, 0, 3, |it| it.is_express), 1.0);
}

#[test]
fn flow_returns_to_the_express_lane_two_seconds_after_its_burst() {
    let mut bucket = FlowBucket::default();
    let idle = Load { lane: 0, sender: 0 };
    let mut admit = |time| bucket.admit(&Packet::new(2, time, 130, 1, false), idle) != 0;
    let burst = Vec::from_iter((0..2 * SECOND).step_by(20_000).map(&mut admit));
    assert_eq!(burst.last(), Some(&false));
    let later = [25, 30, 40, 41].map(|tenths| admit(tenths * SECOND / 10));
    assert_eq!(later, [false, false, true, true]);
}

#[test]
fn no_endpoint_takes_the_lane_from_its_neighbour() {
    for greedy in [
        small(1, 1, 50_000),
        small(1, 1000, 50),
        small(1, 30_000, 1),
        full(8000, 4, true),
    ] {
        let neighbours = (2..12).map(|endpoint| small(endpoint, 20, 10));
        let groups = Vec::from_iter([greedy.clone()].into_iter().chain(neighbours));
        let sent = simulate(&groups);
        let displaced = sent.iter().filter(|it| it.group > 0 && !it.is_express);
        assert_eq!(displaced.count(), 0, "{greedy:?}");
    }
}

/// The remaining flows take the heavy lanes, which spread them over the receiver's CPUs.
#[test]
fn overload_by_light_flows_settles_on_a_fixed_set_of_them() {
    for (flows, per_second) in [(40, 1000), (300, 50), (1000, 50), (4000, 20), (9000, 10)] {
        let sent = simulate(&[small(1, flows, per_second)]);
        let total = (flows * per_second) as f64;
        let express = total * share(&sent, 0, 5, |it| it.is_express);
        let changed = share(&sent, 0, 5, |it| it.has_changed_lane);
        let result = format!("{flows} flows: {express:.0} per second, {changed:.5} changed");
        assert!((2000.0..11_000.0).contains(&express), "{result}");
        assert!(changed < 0.002, "{result}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn packet_that_waits_for_a_tick_stays_within_the_replay_window(
        senders in prop::collection::vec((1..30_u32, 1..300_u64, 1..100_u64, 0..2_u64), 1..30),
    ) {
        let group = |(endpoint, flows, per_second, start)| Group {
            seconds: start..start + 1,
            ..small(endpoint, flows, per_second)
        };
        let sent = simulate(&Vec::from_iter(senders.into_iter().map(group)));
        let times = Vec::from_iter(sent.iter().filter(|it| it.is_express).map(|it| it.time));
        for window in times.windows(REPLAY_WINDOW + 1) {
            prop_assert!(window[REPLAY_WINDOW] - window[0] > TICK);
        }
    }
}
