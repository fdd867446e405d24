//! Whether XDP spreads received ESP over the processors.
//!
//! The kernel decrypts ESP where it arrives, and a NIC that hashes addresses alone gives all packets of a pair of
//! hosts to one processor. To hand packets on costs a fifth of the rate where one processor would do. So that
//! is tried where one is the bottleneck, and kept as long as more arrives than that one did alone.

use std::time::Duration;

use overlay_ebpf::abi::PacketCount;

use super::{
    desired::XdpMode,
    steering_state::{Decision, Spread},
    underlay::UnderlayState,
};

/// Over less time a rate says little.
const SHORTEST: Duration = Duration::from_secs(5);
/// A bottleneck spends this share of its time in soft interrupts.
const BUSY: f64 = 0.85;
/// A processor that decrypts fewer bytes a second is busy with something else.
const LITTLE: f64 = 100_000.0;
/// A trial is kept if so many times as much arrives as before.
const GAIN: f64 = 1.05;
/// The time after a trial that brought nothing.
const PAUSE: Duration = Duration::from_secs(600);

/// What a processor has done so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProcessorLoad {
    pub soft_interrupts: Duration,
    pub decrypted: PacketCount,
}

/// The decisions of one host.
#[derive(Debug)]
pub struct Spreading {
    last: Option<(Duration, Vec<ProcessorLoad>)>,
    phase: Phase,
    decision: Option<Decision>,
}

/// `alone`: the bytes a second that were decrypted before the trial.
#[derive(Debug, Clone, Copy)]
enum Phase {
    Off {
        until: Duration,
    },
    Trial {
        alone: f64,
    },
    /// `packets`: those in a second of the trial.
    On {
        alone: f64,
        packets: f64,
    },
    /// An earlier process began it, and its figures are gone.
    Inherited,
}

/// What a processor did in a second between two looks.
struct Rate {
    busy: f64,
    bytes: f64,
    packets: f64,
}

/// Whether a device of the underlay may run the program in its driver.
pub fn is_possible(xdp: XdpMode, facts: &UnderlayState) -> bool {
    let devices = match xdp {
        XdpMode::Auto => &facts.hitless_xdp,
        XdpMode::Native => &facts.devices,
        XdpMode::Generic | XdpMode::Off => return false,
    };
    let mut devices = devices.iter();
    devices.any(|device| facts.is_underlay_device(device) && !facts.xdp_errors.contains_key(device))
}

impl Spreading {
    /// Of a host whose programs spread ESP already, or do not.
    pub const fn new(is_on: bool) -> Self {
        let until = Duration::ZERO;
        Self {
            last: None,
            phase: if is_on {
                Phase::Inherited
            } else {
                Phase::Off { until }
            },
            decision: None,
        }
    }

    /// Decides by what the processors have done since the last look. `now` is any clock that does not go back.
    pub fn look(&mut self, now: Duration, loads: Vec<ProcessorLoad>, is_possible: bool) -> Spread {
        let count = u16::try_from(loads.len()).unwrap_or(u16::MAX);
        if let Some(rates) = self.rates(now, loads)
            && let Some((decision, phase)) = decide(self.phase, now, &rates, is_possible)
        {
            (self.decision, self.phase) = (Some(decision), phase);
            // It counts from the next look on, when it is in force: on a busy host that takes seconds.
            self.last = None;
        }
        Spread {
            processors: match self.phase {
                Phase::Off { .. } => 0,
                _ => count,
            },
            decision: self.decision,
        }
    }

    fn rates(&mut self, now: Duration, loads: Vec<ProcessorLoad>) -> Option<Vec<Rate>> {
        let (since, before) = self.last.get_or_insert_with(|| (now, loads.clone()));
        let passed = now.saturating_sub(*since);
        if passed < SHORTEST {
            return None;
        }
        let rate = |now: u64, before| now.saturating_sub(before) as f64 / passed.as_secs_f64();
        let rates = loads.iter().zip(before).map(|(now, before)| Rate {
            busy: now
                .soft_interrupts
                .saturating_sub(before.soft_interrupts)
                .div_duration_f64(passed),
            bytes: rate(now.decrypted.bytes, before.decrypted.bytes),
            packets: rate(now.decrypted.packets, before.decrypted.packets),
        });
        let rates = rates.collect();
        self.last = Some((now, loads));
        Some(rates)
    }
}

fn decide(
    phase: Phase,
    now: Duration,
    rates: &[Rate],
    is_possible: bool,
) -> Option<(Decision, Phase)> {
    let bytes: f64 = rates.iter().map(|rate| rate.bytes).sum();
    let packets: f64 = rates.iter().map(|rate| rate.packets).sum();
    let pause = Phase::Off { until: now + PAUSE };
    match phase {
        Phase::Off { until } if now < until => None,
        Phase::Off { .. } => bottleneck(rates, bytes).map(|processor| match is_possible {
            true => (Decision::Try { processor }, Phase::Trial { alone: bytes }),
            false => (Decision::Unable { processor }, pause),
        }),
        Phase::Trial { alone } => {
            let percent = (100.0 * bytes / alone).round() as u32;
            Some(match is_possible && bytes >= GAIN * alone {
                true => (Decision::Keep { percent }, Phase::On { alone, packets }),
                false => (Decision::GiveUp { percent }, pause),
            })
        }
        // Soft interrupts say nothing now, because threads of the kernel decrypt. Of much larger packets one
        // processor may take more bytes than it did.
        Phase::On {
            alone,
            packets: tried,
        } if bytes >= alone && packets >= tried / 4.0 => None,
        Phase::On { .. } | Phase::Inherited => Some((Decision::End, Phase::Off { until: now })),
    }
}

/// The processor that decrypts most of `bytes`, if it has no time left and the others have.
fn bottleneck(rates: &[Rate], bytes: f64) -> Option<usize> {
    let processor = rates
        .iter()
        .position(|rate| rate.bytes > LITTLE.max(bytes / 2.0))?;
    let busy = rates[processor].busy;
    let others = rates.iter().map(|rate| rate.busy).sum::<f64>() - busy;
    (busy >= BUSY && others < (rates.len() - 1) as f64 * busy / 2.0).then_some(processor)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dataplane::{
        drift::CheckPace,
        testing::{example, underlay_state},
    };

    /// Of each processor the percent of its time in soft interrupts, and the megabytes a second that it decrypts.
    type Shares = [(u32, u64)];

    const ONE: &Shares = &[(2, 0), (97, 400), (5, 0), (0, 0)];

    struct Host {
        spreading: Spreading,
        now: Duration,
        loads: Vec<ProcessorLoad>,
        packet: u64,
        is_possible: bool,
    }

    impl Host {
        fn new(is_on: bool, processors: usize) -> Self {
            let mut host = Self {
                spreading: Spreading::new(is_on),
                now: Duration::ZERO,
                loads: vec![ProcessorLoad::default(); processors],
                packet: 100,
                is_possible: true,
            };
            assert_eq!(host.after(&[]), (is_on, None), "nothing to compare with");
            host
        }

        fn after(&mut self, shares: &Shares) -> (bool, Option<Decision>) {
            let time = CheckPace::REGULAR;
            self.now += time;
            for (load, (percent, megabytes)) in self.loads.iter_mut().zip(shares) {
                let bytes = 1_000_000 * megabytes * time.as_secs();
                load.soft_interrupts += time * *percent / 100;
                load.decrypted.bytes += bytes;
                load.decrypted.packets += bytes / self.packet;
            }
            let mut look = |now| {
                self.spreading
                    .look(now, self.loads.clone(), self.is_possible)
            };
            let spread = look(self.now);
            assert_eq!(look(self.now), spread, "the pass after the steps");
            assert_eq!(look(self.now + CheckPace::GATHER), spread, "too soon");
            (spread.processors > 0, spread.decision)
        }
    }

    #[test]
    fn spreads_where_one_is_the_bottleneck_and_stops_when_one_may_be_enough() {
        for (megabytes, packet) in [(90, 100), (900, 60_000)] {
            let mut host = Host::new(false, 4);
            assert_eq!(
                host.after(ONE),
                (true, Some(Decision::Try { processor: 1 }))
            );
            let kept = (true, Some(Decision::Keep { percent: 250 }));
            assert_eq!(host.after(&[(5, 250); 4]), kept);
            assert_eq!(host.after(&[(2, 110); 4]), kept);
            host.packet = packet;
            assert_eq!(
                host.after(&[(2, megabytes); 4]),
                (false, Some(Decision::End))
            );
        }
    }

    #[test]
    fn whatever_spreading_brings_an_hour_loses_less_than_three_percent() {
        for each in [0, 50, 80, 100, 104, 106, 300] {
            let mut host = Host::new(false, 4);
            let (mut is_on, spread) = (false, [(30, each); 4]);
            while host.now <= Duration::from_secs(3600) {
                (is_on, _) = host.after(if is_on { &spread } else { ONE });
            }
            let bytes: u64 = host.loads.iter().map(|load| load.decrypted.bytes).sum();
            let megabytes = bytes / 3600 / 1_000_000;
            let best = if each > 105 { 4 * each } else { 400 };
            assert!(megabytes * 100 >= best * 97, "{each}: {megabytes}");
        }
    }

    #[test]
    fn leaves_alone_what_it_cannot_help() {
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
            assert_eq!(host.after(shares), (false, None), "{shares:?}");
        }
    }

    #[test]
    fn a_bottleneck_is_named_where_no_device_may_run_the_program() {
        let mut facts = underlay_state(&example());
        let modes = [
            XdpMode::Auto,
            XdpMode::Native,
            XdpMode::Generic,
            XdpMode::Off,
        ];
        let possible = |facts: &UnderlayState| modes.map(|xdp| is_possible(xdp, facts));
        assert_eq!(possible(&facts), [false, true, false, false]);
        facts.hitless_xdp.insert("eth0".into());
        assert_eq!(possible(&facts), [true, true, false, false]);
        facts.xdp_errors.insert("eth0".into(), String::new());
        assert_eq!(possible(&facts), [false; 4]);

        let mut host = Host::new(false, 4);
        host.is_possible = false;
        assert_eq!(
            host.after(ONE),
            (false, Some(Decision::Unable { processor: 1 }))
        );
    }

    #[test]
    fn a_trial_is_not_judged_by_the_time_before_it_is_in_force() {
        let Host {
            mut spreading,
            now,
            mut loads,
            ..
        } = Host::new(false, 4);
        for looks in 1..=2 {
            loads[0].soft_interrupts += SHORTEST;
            loads[0].decrypted.bytes += 1 << 30;
            assert_eq!(
                spreading
                    .look(now + looks * SHORTEST, loads.clone(), true)
                    .processors,
                4
            );
        }
    }

    #[test]
    fn a_new_agent_makes_its_own_trial() {
        let mut host = Host::new(true, 4);
        assert_eq!(host.after(&[(40, 200); 4]), (false, Some(Decision::End)));
        assert!(host.after(ONE).0);
    }
}
