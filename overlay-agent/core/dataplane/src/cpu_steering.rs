//! Decides whether XDP steers received ESP packets across the CPUs.
//!
//! The kernel decrypts an ESP packet on the CPU that receives it. A NIC that hashes only IP
//! addresses delivers all packets between two hosts to one CPU. Steering packets to other CPUs
//! reduces throughput by a fifth when one CPU would suffice. Steering is therefore tried only when
//! a single CPU is the bottleneck, and stays on while the throughput exceeds what that CPU achieved
//! alone.
//!
//! Packets of one lane may be reordered at the moment when steering starts or ends.

use std::time::Duration;

use overlay_ebpf::abi::PacketCount;

use super::{
    desired::XdpMode,
    steering_state::{SteeringDecision, SteeringState},
    underlay::UnderlayState,
};

/// Minimum time between two samples. Rates measured over a shorter time are too noisy.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// A CPU counts as a bottleneck if it spends at least this fraction of its time in softirqs.
pub const BUSY_THRESHOLD: f64 = 0.85;
/// Minimum decryption rate of a bottleneck CPU, in bytes per second. A busy CPU that decrypts less
/// is busy with other work.
pub const MIN_DECRYPT_RATE: f64 = 100_000.0;
/// Steering stays on after a trial if the throughput has grown by at least this factor.
const MIN_TRIAL_GAIN: f64 = 1.05;
/// Time to wait after an unsuccessful trial before starting another.
const TRIAL_BACKOFF: Duration = Duration::from_secs(600);

/// The cumulative load counters of one CPU.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CpuLoad {
    pub softirq_time: Duration,
    pub decrypted: PacketCount,
}

/// The state machine that turns CPU steering on and off for one host.
#[derive(Debug)]
pub struct CpuSteering {
    last_sample: Option<(Duration, Vec<CpuLoad>)>,
    phase: Phase,
    decision: Option<SteeringDecision>,
}

/// The phase of CPU steering. `baseline` is the decryption rate before the trial, in bytes per
/// second.
#[derive(Debug, Clone, Copy)]
enum Phase {
    Off {
        until: Duration,
    },
    Trial {
        baseline: f64,
    },
    /// The trial succeeded. `packets` is the rate measured during the trial, in packets per second.
    On {
        baseline: f64,
        packets: f64,
    },
    /// The previous agent process turned steering on, so no measurements are available.
    Inherited,
}

/// The load of one CPU between two samples: the fraction of time spent in softirqs, and the bytes
/// and packets decrypted per second.
struct CpuRate {
    busy: f64,
    bytes: f64,
    packets: f64,
}

/// Whether any underlay device can run the XDP program in native (driver) mode, which steering
/// requires.
pub fn is_possible(xdp: XdpMode, underlay: &UnderlayState) -> bool {
    let devices = match xdp {
        XdpMode::Auto => &underlay.hitless_xdp,
        XdpMode::Native => &underlay.devices,
        XdpMode::Generic | XdpMode::Off => return false,
    };
    let mut devices = devices.iter();
    devices.any(|device| {
        underlay.is_underlay_device(device) && !underlay.xdp_errors.contains_key(device)
    })
}

impl CpuSteering {
    /// Creates the state machine. `is_on` is whether the loaded BPF programs are already steering
    /// ESP.
    pub const fn new(is_on: bool) -> Self {
        let until = Duration::ZERO;
        Self {
            last_sample: None,
            phase: if is_on {
                Phase::Inherited
            } else {
                Phase::Off { until }
            },
            decision: None,
        }
    }

    /// Decides whether to steer, based on the CPU load since the previous sample. `now` can come
    /// from any monotonic clock.
    pub fn update(
        &mut self,
        now: Duration,
        loads: Vec<CpuLoad>,
        is_possible: bool,
    ) -> SteeringState {
        let count = u16::try_from(loads.len()).unwrap_or(u16::MAX);
        if let Some(rates) = self.rates(now, loads)
            && let Some((decision, phase)) = decide(self.phase, now, &rates, is_possible)
        {
            (self.decision, self.phase) = (Some(decision), phase);
            // Discard this sample, so that measuring starts only after the steering change has
            // taken effect. On a busy host, that takes several seconds.
            self.last_sample = None;
        }
        SteeringState {
            cpus: match self.phase {
                Phase::Off { .. } => 0,
                _ => count,
            },
            decision: self.decision,
            is_possible,
        }
    }

    fn rates(&mut self, now: Duration, loads: Vec<CpuLoad>) -> Option<Vec<CpuRate>> {
        let (since, before) = self.last_sample.get_or_insert_with(|| (now, loads.clone()));
        let elapsed = now.saturating_sub(*since);
        if elapsed < MIN_SAMPLE_INTERVAL {
            return None;
        }
        let rate = |now: u64, before| now.saturating_sub(before) as f64 / elapsed.as_secs_f64();
        let rates = loads.iter().zip(before).map(|(now, before)| CpuRate {
            busy: now
                .softirq_time
                .saturating_sub(before.softirq_time)
                .div_duration_f64(elapsed),
            bytes: rate(now.decrypted.bytes, before.decrypted.bytes),
            packets: rate(now.decrypted.packets, before.decrypted.packets),
        });
        let rates = rates.collect();
        self.last_sample = Some((now, loads));
        Some(rates)
    }
}

fn decide(
    phase: Phase,
    now: Duration,
    rates: &[CpuRate],
    is_possible: bool,
) -> Option<(SteeringDecision, Phase)> {
    let bytes: f64 = rates.iter().map(|rate| rate.bytes).sum();
    let packets: f64 = rates.iter().map(|rate| rate.packets).sum();
    let pause = Phase::Off {
        until: now + TRIAL_BACKOFF,
    };
    match phase {
        Phase::Off { until } if now < until => None,
        Phase::Off { .. } => find_bottleneck(rates, bytes).map(|cpu| match is_possible {
            true => (
                SteeringDecision::StartTrial { cpu },
                Phase::Trial { baseline: bytes },
            ),
            false => (SteeringDecision::Unavailable { cpu }, pause),
        }),
        Phase::Trial { baseline } => {
            let percent = (100.0 * bytes / baseline).round() as u32;
            Some(match is_possible && bytes >= MIN_TRIAL_GAIN * baseline {
                true => (
                    SteeringDecision::Keep { percent },
                    Phase::On { baseline, packets },
                ),
                false => (SteeringDecision::GiveUp { percent }, pause),
            })
        }
        // While steering is on, kernel threads do the decryption, so softirq time is meaningless.
        // The packet rate is checked too: with much larger packets, a single CPU may exceed the
        // baseline byte rate.
        Phase::On {
            baseline,
            packets: trial_packets,
        } if bytes >= baseline && packets >= trial_packets / 4.0 => None,
        Phase::On { .. } | Phase::Inherited => {
            Some((SteeringDecision::Stop, Phase::Off { until: now }))
        }
    }
}

/// Returns the CPU that decrypts more than half of `bytes`, if that CPU is saturated and the other
/// CPUs are not.
fn find_bottleneck(rates: &[CpuRate], bytes: f64) -> Option<usize> {
    let cpu = rates
        .iter()
        .position(|rate| rate.bytes > MIN_DECRYPT_RATE.max(bytes / 2.0))?;
    let busy = rates[cpu].busy;
    let others = rates.iter().map(|rate| rate.busy).sum::<f64>() - busy;
    (busy >= BUSY_THRESHOLD && others < (rates.len() - 1) as f64 * busy / 2.0).then_some(cpu)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        drift::CheckScheduler,
        testing::{example, underlay_state},
    };

    /// For each CPU, the percentage of time spent in softirqs and the megabytes decrypted per
    /// second.
    type Shares = [(u32, u64)];

    const ONE_BUSY_CPU: &Shares = &[(2, 0), (97, 400), (5, 0), (0, 0)];

    struct Host {
        steering: CpuSteering,
        now: Duration,
        loads: Vec<CpuLoad>,
        packet_size: u64,
        is_possible: bool,
    }

    impl Host {
        fn new(is_on: bool, cpus: usize) -> Self {
            let mut host = Self {
                steering: CpuSteering::new(is_on),
                now: Duration::ZERO,
                loads: vec![CpuLoad::default(); cpus],
                packet_size: 100,
                is_possible: true,
            };
            assert_eq!(
                host.run_interval(&[]),
                (is_on, None),
                "the first sample must not cause a decision"
            );
            host
        }

        fn run_interval(&mut self, shares: &Shares) -> (bool, Option<SteeringDecision>) {
            let time = CheckScheduler::CHECK_INTERVAL;
            self.now += time;
            for (load, (percent, megabytes)) in self.loads.iter_mut().zip(shares) {
                let bytes = 1_000_000 * megabytes * time.as_secs();
                load.softirq_time += time * *percent / 100;
                load.decrypted.bytes += bytes;
                load.decrypted.packets += bytes / self.packet_size;
            }
            let mut update = |now| {
                self.steering
                    .update(now, self.loads.clone(), self.is_possible)
            };
            let steered = update(self.now);
            assert_eq!(
                update(self.now),
                steered,
                "a repeated update must not change the state"
            );
            assert_eq!(
                update(self.now + CheckScheduler::DEBOUNCE_DELAY),
                steered,
                "an update within the sample interval must not change the state"
            );
            (steered.cpus > 0, steered.decision)
        }
    }

    #[test]
    fn steering_starts_at_a_bottleneck_and_stops_when_load_drops() {
        for (megabytes, packet) in [(90, 100), (900, 60_000)] {
            let mut host = Host::new(false, 4);
            assert_eq!(
                host.run_interval(ONE_BUSY_CPU),
                (true, Some(SteeringDecision::StartTrial { cpu: 1 }))
            );
            let kept = (true, Some(SteeringDecision::Keep { percent: 250 }));
            assert_eq!(host.run_interval(&[(5, 250); 4]), kept);
            assert_eq!(host.run_interval(&[(2, 110); 4]), kept);
            host.packet_size = packet;
            assert_eq!(
                host.run_interval(&[(2, megabytes); 4]),
                (false, Some(SteeringDecision::Stop))
            );
        }
    }

    #[test]
    fn steering_trials_cost_at_most_three_percent_of_hourly_throughput() {
        for each in [0, 50, 80, 100, 104, 106, 300] {
            let mut host = Host::new(false, 4);
            let (mut is_on, steered) = (false, [(30, each); 4]);
            while host.now <= Duration::from_secs(3600) {
                (is_on, _) = host.run_interval(if is_on { &steered } else { ONE_BUSY_CPU });
            }
            let bytes: u64 = host.loads.iter().map(|load| load.decrypted.bytes).sum();
            let megabytes = bytes / 3600 / 1_000_000;
            let best = if each > 105 { 4 * each } else { 400 };
            assert!(megabytes * 100 >= best * 97, "{each}: {megabytes}");
        }
    }

    #[test]
    fn steering_stays_off_without_a_single_cpu_bottleneck() {
        let cases: [&Shares; 6] = [
            &[(95, 300); 4],
            &[(95, 300), (90, 0), (90, 0), (90, 0)],
            &[(97, 10), (5, 200)],
            &[(97, 0), (0, 0)],
            &[(60, 400), (0, 0)],
            &[(97, 400)],
        ];
        for shares in cases {
            let mut host = Host::new(false, shares.len());
            assert_eq!(host.run_interval(shares), (false, None), "{shares:?}");
        }
    }

    #[test]
    fn cpu_bottleneck_is_reported_when_steering_lacks_xdp() {
        let mut underlay = underlay_state(&example());
        let modes = [
            XdpMode::Auto,
            XdpMode::Native,
            XdpMode::Generic,
            XdpMode::Off,
        ];
        let possible = |underlay: &UnderlayState| modes.map(|xdp| is_possible(xdp, underlay));
        assert_eq!(possible(&underlay), [false, true, false, false]);
        underlay.hitless_xdp.insert("eth0".into());
        assert_eq!(possible(&underlay), [true, true, false, false]);
        underlay.xdp_errors.insert("eth0".into(), String::new());
        assert_eq!(possible(&underlay), [false; 4]);

        let mut host = Host::new(false, 4);
        host.is_possible = false;
        assert_eq!(
            host.run_interval(ONE_BUSY_CPU),
            (false, Some(SteeringDecision::Unavailable { cpu: 1 }))
        );
    }

    #[test]
    fn cpu_steering_trial_ignores_load_samples_from_before_it_took_effect() {
        let Host {
            mut steering,
            now,
            mut loads,
            ..
        } = Host::new(false, 4);
        for round in 1..=2 {
            loads[0].softirq_time += MIN_SAMPLE_INTERVAL;
            loads[0].decrypted.bytes += 1 << 30;
            assert_eq!(
                steering
                    .update(now + round * MIN_SAMPLE_INTERVAL, loads.clone(), true)
                    .cpus,
                4
            );
        }
    }

    #[test]
    fn restarted_agent_runs_a_new_cpu_steering_trial() {
        let mut host = Host::new(true, 4);
        assert_eq!(
            host.run_interval(&[(40, 200); 4]),
            (false, Some(SteeringDecision::Stop))
        );
        assert!(host.run_interval(ONE_BUSY_CPU).0);
    }
}
