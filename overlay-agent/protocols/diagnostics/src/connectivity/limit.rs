//! Finds what limits the encrypted streams of a throughput test.
//!
//! Each limit needs positive evidence. Results that fit no rule yield "no clear limit".

use std::ops::RangeInclusive;

use overlay_api::{
    route::Transport,
    throughput::{
        Measurement, Throughput, ThroughputLimit, ThroughputLimitKind as Kind,
        ThroughputLoad as Load, ThroughputPath,
    },
};

/// The percentages of a capacity at which a rate has reached it. Headers take about a tenth. A rate
/// above the range disproves the capacity, as with the nominal speed of a virtual device.
const AT_CAPACITY: RangeInclusive<u128> = 82..=115;
/// Below this load on the busiest CPU, the CPUs are not the limit.
const RELAXED_PERCENT: u8 = 75;
/// With this much data in flight, Linux's default TCP buffers may be the limit of a stream.
const LARGE_WINDOW_BYTES: u128 = 2_000_000;
const STANDARD_MTU: u32 = 1500;
const JUMBO_FRAMES: &str = "use jumbo frames: raise the MTU of the hosts' devices and of the network between them, for example to 9000";
const USE_UDP: &str = "set `transport = \"udp\"` in `[data_plane]` on both nodes";
const SUSTAIN_LOAD: &str = "keep the load up for 30 seconds, after which the agents spread it across CPUs unless `transport` is \"esp\"";

type Finding = (Kind, String, String);

/// Returns the limits of one stream and of many streams, if they were measured.
pub fn find_limits(results: &Throughput) -> Vec<ThroughputLimit> {
    let limit = |load| {
        let stream = Stream {
            results,
            path: results.path.as_ref()?,
            own: find(&results.encrypted, load)?,
        };
        let (kind, message, remedy) = stream
            .link()
            .or_else(|| stream.cpus())
            .or_else(|| stream.flow_cap())
            .unwrap_or_else(|| stream.unclear());
        Some(ThroughputLimit {
            load,
            kind,
            message,
            remedy,
        })
    };
    [Load::OneStream, Load::ManyStreams]
        .into_iter()
        .filter_map(limit)
        .collect()
}

fn find(measurements: &[Measurement], load: Load) -> Option<&Measurement> {
    measurements.iter().find(|it| it.load == load)
}

fn percent(part: u64, whole: u64) -> u128 {
    u128::from(part) * 100 / u128::from(whole.max(1))
}

fn is_relaxed(measurement: &Measurement) -> bool {
    let (sender, receiver) = (measurement.sender_cpus, measurement.receiver_cpus);
    sender.busiest_percent.max(receiver.busiest_percent) < RELAXED_PERCENT
}

/// One encrypted load, and the other results with which the rules compare it.
struct Stream<'a> {
    results: &'a Throughput,
    path: &'a ThroughputPath,
    own: &'a Measurement,
}

impl Stream<'_> {
    fn reaches(&self, capacity: u64) -> bool {
        AT_CAPACITY.contains(&percent(self.own.value, capacity))
    }

    /// Returns the bare link's results for one stream and for many streams.
    fn bare(&self) -> Option<(&Measurement, &Measurement)> {
        let bare = &self.results.bare;
        find(bare, Load::OneStream).zip(find(bare, Load::ManyStreams))
    }

    /// Returns whether the underlay sees the whole load as one flow.
    fn is_one_flow(&self) -> bool {
        self.own.load == Load::OneStream
            || self.path.transport == Transport::Esp
            || !self.path.spreads_lanes
    }

    fn link(&self) -> Option<Finding> {
        let nominal = self
            .path
            .link_megabits_per_second
            .map(|it| u64::from(it) * 125_000);
        // The bare streams have not filled the link if a CPU held them back, or if each stream
        // added its full rate.
        let measured = self.bare().and_then(|(one, many)| {
            (is_relaxed(many) && percent(many.value, one.value) < 600).then_some(many.value)
        });
        let capacity = measured
            .into_iter()
            .chain(nominal)
            .find(|it| self.reaches(*it))?;
        let share = percent(self.own.value, capacity).min(100);
        Some((
            Kind::Link,
            format!("the link is the limit: the encrypted payload takes {share}% of its rate"),
            "use a faster link".into(),
        ))
    }

    fn cpus(&self) -> Option<Finding> {
        let (node, cpus, is_receiver) = [
            (&self.results.receiver, self.own.receiver_cpus, true),
            (&self.results.sender, self.own.sender_cpus, false),
        ]
        .into_iter()
        .find(|it| it.1.saturated > 0)?;
        let small_mtu = self.path.mtu.filter(|it| *it <= STANDARD_MTU);
        let or_jumbo_frames = |remedy: &str| match small_mtu {
            Some(_) => format!("{remedy}, or {JUMBO_FRAMES}"),
            None => remedy.to_owned(),
        };
        if self.own.load == Load::OneStream || cpus.saturated == 1 {
            let doctor = format!(
                "run `overlay doctor` on {node} for the CPU steering that its NIC supports"
            );
            let remedy = if cpus.online == 1 {
                or_jumbo_frames("add CPUs")
            } else if self.own.load == Load::OneStream {
                or_jumbo_frames("use several connections")
            } else if !is_receiver {
                or_jumbo_frames("use a NIC with several transmit queues")
            } else if self.path.transport == Transport::Esp {
                format!("{SUSTAIN_LOAD}, or {doctor}")
            } else {
                doctor
            };
            let message = format!(
                "one CPU of {node} is the limit: it is {}% busy",
                cpus.busiest_percent
            );
            return Some((Kind::OneCpu, message, remedy));
        }
        let busy = format!("{} of the {} CPUs of {node}", cpus.saturated, cpus.online);
        // The work per packet matters if full packets flow at least as fast as small packets do.
        let small_packets = find(&self.results.encrypted, Load::SmallPackets);
        Some(match small_mtu.zip(small_packets) {
            Some((mtu, small)) if self.own.value / u64::from(mtu.max(1)) >= small.value => (
                Kind::Mtu,
                format!("the MTU is the limit: packets of {mtu} bytes saturate {busy}"),
                JUMBO_FRAMES.into(),
            ),
            _ => (
                Kind::SeveralCpus,
                format!("the CPUs are the limit: {busy} are saturated"),
                "use faster CPUs, or spread the traffic across more nodes".into(),
            ),
        })
    }

    fn flow_cap(&self) -> Option<Finding> {
        let (one, many) = self.bare()?;
        let round_trip = find(&self.results.bare, Load::Latency)?.value;
        let in_flight = u128::from(one.value) * u128::from(round_trip) / 1_000_000;
        let has_cap = percent(many.value, one.value) >= 150 && in_flight < LARGE_WINDOW_BYTES;
        if !(has_cap && self.is_one_flow() && self.reaches(one.value) && is_relaxed(self.own)) {
            return None;
        }
        let remedy = match (self.own.load, self.path.transport) {
            (Load::OneStream, _) => "use several connections".into(),
            (_, Transport::Esp) => format!("{USE_UDP}, so that each lane is a separate flow"),
            _ => "connect the nodes without NAT, so that each lane has its own UDP source port"
                .into(),
        };
        let message = "a cap per flow is the limit: the network carries this load as one flow, at the rate of one bare stream";
        Some((Kind::FlowCap, message.into(), remedy))
    }

    fn unclear(&self) -> Finding {
        let remedy = match self.bare() {
            None if is_relaxed(self.own) => {
                "measure the bare link too, which distinguishes a full link from a cap per flow"
            }
            _ => "",
        };
        (
            Kind::Unclear,
            "the results show no clear limit".into(),
            remedy.into(),
        )
    }
}

#[cfg(test)]
mod tests {
    use overlay_api::throughput::CpuUsage;

    use super::*;
    use crate::connectivity::load::LOADS;

    const IDLE: CpuUsage = CpuUsage {
        online: 8,
        saturated: 0,
        busiest_percent: 40,
    };

    /// Returns results with idle CPUs. The arguments are the Gbit/s of one stream and of many.
    fn results(encrypted: [u64; 2], bare: [u64; 2]) -> Throughput {
        let measure = |[one, many]: [u64; 2]| {
            let values = [100, one * 125_000_000, many * 125_000_000, 400_000];
            Vec::from_iter(
                LOADS
                    .into_iter()
                    .zip(values)
                    .map(|(load, value)| Measurement {
                        load,
                        value,
                        sender_cpus: IDLE,
                        receiver_cpus: IDLE,
                    }),
            )
        };
        Throughput {
            sender: "n1".into(),
            receiver: "n2".into(),
            path: Some(ThroughputPath {
                address: [192, 0, 2, 2].into(),
                transport: Transport::Esp,
                spreads_lanes: false,
                crosses_nat: false,
                mtu: Some(1500),
                link_megabits_per_second: None,
            }),
            encrypted: measure(encrypted),
            bare: measure(bare),
            limits: Vec::new(),
        }
    }

    fn busy(saturated: usize) -> CpuUsage {
        CpuUsage {
            saturated,
            busiest_percent: 99,
            ..IDLE
        }
    }

    fn kinds(results: &Throughput) -> Vec<Kind> {
        find_limits(results).iter().map(|it| it.kind).collect()
    }

    #[test]
    fn link_is_the_limit_at_its_measured_or_nominal_rate() {
        let mut results = results([9, 9], [10, 10]);
        assert_eq!(kinds(&results), [Kind::Link; 2]);
        results.bare[2].sender_cpus = busy(1);
        assert_eq!(kinds(&results), [Kind::Unclear; 2]);
        results.bare.clear();
        for (megabits, kind) in [(10_000, Kind::Link), (1000, Kind::Unclear)] {
            results.path.as_mut().unwrap().link_megabits_per_second = Some(megabits);
            assert_eq!(kinds(&results), [kind; 2]);
        }
    }

    #[test]
    fn one_saturated_cpu_is_the_limit_and_spreading_is_announced_only_for_native_esp() {
        let mut results = results([4, 4], [20, 25]);
        results.encrypted[1].sender_cpus = busy(1);
        results.encrypted[2].receiver_cpus = busy(1);
        assert_eq!(kinds(&results), [Kind::OneCpu; 2]);
        let limits = find_limits(&results);
        assert!(limits[0].message.contains("n1") && limits[1].message.contains("n2"));
        assert!(limits[1].remedy.contains(SUSTAIN_LOAD));
        results.path.as_mut().unwrap().transport = Transport::Udp;
        assert!(!find_limits(&results)[1].remedy.contains(SUSTAIN_LOAD));
    }

    #[test]
    fn mtu_is_the_limit_of_several_saturated_cpus_only_without_jumbo_frames() {
        let mut results = results([4, 12], [20, 25]);
        results.encrypted[2].receiver_cpus = busy(4);
        assert_eq!(kinds(&results)[1], Kind::Mtu);
        results.path.as_mut().unwrap().mtu = Some(9000);
        assert_eq!(kinds(&results)[1], Kind::SeveralCpus);
    }

    #[test]
    fn flow_cap_is_the_limit_at_the_rate_of_one_bare_stream() {
        let mut results = results([5, 5], [5, 25]);
        assert_eq!(kinds(&results), [Kind::FlowCap; 2]);
        assert!(find_limits(&results)[1].remedy.contains(USE_UDP));
        let path = results.path.as_mut().unwrap();
        (path.transport, path.spreads_lanes) = (Transport::Udp, true);
        assert_eq!(kinds(&results), [Kind::FlowCap, Kind::Unclear]);
    }

    #[test]
    fn limit_is_unclear_without_evidence() {
        assert_eq!(kinds(&results([2, 3], [20, 25])), [Kind::Unclear; 2]);
        assert_eq!(kinds(&results([0, 0], [0, 0])), [Kind::Unclear; 2]);
        // On a long path, the TCP window limits each stream.
        let mut distant = results([1, 8], [1, 8]);
        distant.bare[0].value = 30_000;
        assert_eq!(kinds(&distant), [Kind::Unclear; 2]);
        assert!(kinds(&Throughput::default()).is_empty());
    }
}
