//! Decides how many lanes the traffic from one peer gets, and whether the pair uses UDP for
//! throughput.

use std::time::Duration;

use overlay_ebpf::abi::LanePorts;
use overlay_primitives::time::Instant;

use super::{
    SpreadingEvent,
    balance::{PortChoice, PortSearch},
    load::{Bottleneck, Load, PairLoad},
};
use crate::traversal::{PeerRoute, RouteReason, SpreadRequest, Transport};

/// A pair counts as busy from this many bytes per second (100 Mbit/s).
pub(super) const BUSY_RATE: f64 = 12_500_000.0;
/// A pair keeps all lanes for this long after it was last busy. The pair then starts afresh, so this
/// time also separates the trials of a periodic load.
const QUIET_TIME: Duration = FIRST_BACKOFF;
/// The time that both nodes have to switch to UDP.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The time over which a trial measures the rate, once the ports are final.
const TRIAL_TIME: Duration = Duration::from_secs(2);
/// A trial succeeds if the node's decryption rate has grown by at least this factor.
const MIN_TRIAL_GAIN: f64 = 1.1;
/// UDP is no longer needed below this fraction of the rate that one CPU has reached. On one CPU, UDP
/// itself reaches less than this.
const MIN_KEPT_RATE: f64 = 0.8;
/// How long a pair keeps UDP without needing it. The time doubles whenever UDP is needed again, so
/// that a periodic load does not cause a switch in every period.
const FIRST_HOLD_TIME: Duration = Duration::from_secs(30);
const MAX_HOLD_TIME: Duration = Duration::from_secs(480);
/// The pause after a failed trial. It doubles with each failure.
const FIRST_BACKOFF: Duration = Duration::from_secs(600);
const MAX_BACKOFF: Duration = Duration::from_secs(8 * 3600);
/// Minimum time between two searches for ports. It doubles if a search has gained nothing.
const FIRST_SEARCH_PAUSE: Duration = Duration::from_secs(60);

/// The decryption rates of the node and of the pair, in bytes per second.
#[derive(Debug, Clone, Copy)]
struct Rates {
    node: f64,
    pair: f64,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    /// This node does not request UDP. `limited` holds the rates of the previous sample, if one CPU
    /// limited the pair in it.
    Native {
        limited: Option<Rates>,
    },
    /// The node has decrypted `bytes` in the time `measured` since the ports were final.
    Trial {
        baseline: Rates,
        started: Instant,
        bytes: f64,
        measured: Duration,
    },
    Kept {
        baseline: Rates,
        needed_at: Instant,
    },
}

const NATIVE: Phase = Phase::Native { limited: None };

/// The inputs for one pair in one sample.
pub(super) struct PairSample<'a> {
    pub now: Instant,
    pub node: &'a Load,
    pub pair: &'a PairLoad,
    pub route: PeerRoute,
    pub queues: usize,
    pub may_start_trial: bool,
}

impl PairSample<'_> {
    fn bottleneck(&self) -> Option<Bottleneck> {
        self.node.bottleneck_of(self.pair)
    }

    fn is_spread_for_throughput(&self) -> bool {
        self.route.reason == RouteReason::Throughput
    }

    /// The direction that carries only acknowledgments counts too while the pair uses UDP for
    /// throughput, because the CPU that receives an acknowledgment encrypts the next segments.
    pub fn is_busy(&self) -> bool {
        self.pair.rate >= BUSY_RATE
            || self.bottleneck().is_some()
            || (self.is_spread_for_throughput() && self.pair.lanes.len() > 1)
    }
}

/// The state of a pair that is busy, or was busy recently.
#[derive(Debug)]
pub(super) struct BusyPair {
    busy_at: Instant,
    phase: Phase,
    ports: PortChoice,
    /// The running search, with the ports at its start.
    search: Option<(PortSearch, LanePorts)>,
    was_spread: bool,
    next_search: Instant,
    search_pause: Duration,
    next_trial: Instant,
    backoff: Duration,
    hold_time: Duration,
}

impl BusyPair {
    pub fn new(now: Instant) -> Self {
        Self {
            busy_at: now,
            phase: NATIVE,
            ports: PortChoice::default(),
            search: None,
            was_spread: false,
            next_search: now,
            search_pause: FIRST_SEARCH_PAUSE,
            next_trial: now,
            backoff: FIRST_BACKOFF,
            hold_time: FIRST_HOLD_TIME,
        }
    }

    pub const fn request(&self) -> SpreadRequest {
        SpreadRequest {
            wants_udp: !matches!(self.phase, Phase::Native { .. }),
            ports: self.ports.current,
        }
    }

    pub const fn is_in_trial(&self) -> bool {
        matches!(self.phase, Phase::Trial { .. })
    }

    pub const fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    pub fn is_quiet(&self, now: Instant) -> bool {
        now.since(self.busy_at) >= QUIET_TIME && !self.request().wants_udp
    }

    pub fn update(&mut self, sample: &PairSample<'_>) -> [Option<SpreadingEvent>; 2] {
        if sample.is_busy() {
            self.busy_at = sample.now;
        }
        // The sample in which a search ends may have been measured with other ports.
        let was_searching = self.is_searching();
        let moved = self.balance(sample);
        let has_final_ports = !was_searching && !self.is_searching();
        [moved, self.choose_transport(sample, has_final_ports)]
    }

    fn balance(&mut self, sample: &PairSample<'_>) -> Option<SpreadingEvent> {
        let is_spread = sample.is_spread_for_throughput();
        let has_switched = !std::mem::replace(&mut self.was_spread, is_spread) && is_spread;
        if !sample.route.spreads_lanes {
            self.search = None;
            return None;
        }
        let Some((search, first_ports)) = &mut self.search else {
            let is_due = self.next_search <= sample.now || self.ports.misses_a_lane_of(sample.pair);
            if has_switched || (is_due && sample.bottleneck().is_some()) {
                self.search = Some((PortSearch::default(), self.ports.current));
            }
            return None;
        };
        let share = search.advance(sample.pair, sample.queues, &mut self.ports)?;
        let has_moved = self.ports.current != *first_ports;
        self.search_pause = match has_moved {
            true => FIRST_SEARCH_PAUSE,
            false => (self.search_pause * 2).min(MAX_BACKOFF),
        };
        (self.search, self.next_search) = (None, sample.now + self.search_pause);
        has_moved.then(|| SpreadingEvent::PortsChanged {
            share: percent(share),
        })
    }

    fn choose_transport(
        &mut self,
        sample: &PairSample<'_>,
        has_final_ports: bool,
    ) -> Option<SpreadingEvent> {
        let (now, is_spread) = (sample.now, sample.is_spread_for_throughput());
        match &mut self.phase {
            Phase::Native { limited } => {
                let limited = limited.take();
                self.consider_trial(sample, limited)
            }
            // A setting or NAT has taken precedence.
            _ if !is_spread && is_decided_elsewhere(sample.route) => {
                self.phase = NATIVE;
                None
            }
            Phase::Trial { started, .. } if !is_spread => (now.since(*started) >= SWITCH_TIMEOUT)
                .then(|| self.give_up(now, SpreadingEvent::UdpUnavailable)),
            Phase::Trial { .. } if !has_final_ports => None,
            Phase::Trial {
                baseline,
                bytes,
                measured,
                ..
            } => {
                *bytes += sample.node.total_rate() * sample.node.elapsed.as_secs_f64();
                *measured += sample.node.elapsed;
                let (gain, baseline) = (*bytes / measured.as_secs_f64() / baseline.node, *baseline);
                (*measured >= TRIAL_TIME).then(|| self.finish_trial(now, baseline, gain))
            }
            Phase::Kept { .. } if !is_spread => {
                Some(self.give_up(now, SpreadingEvent::UdpUnavailable))
            }
            Phase::Kept {
                baseline,
                needed_at,
            } => {
                let pair = sample.pair;
                if pair.lanes.len() > 1 && pair.rate >= MIN_KEPT_RATE * baseline.pair {
                    *needed_at = now;
                }
                (now.since(*needed_at) >= self.hold_time).then(|| {
                    (self.phase, self.hold_time) =
                        (NATIVE, (self.hold_time * 2).min(MAX_HOLD_TIME));
                    SpreadingEvent::NoLongerNeeded
                })
            }
        }
    }

    /// Starts a trial if one CPU has limited the pair in two consecutive samples. The additional lanes
    /// are in use by then, and may have been enough.
    fn consider_trial(
        &mut self,
        sample: &PairSample<'_>,
        before: Option<Rates>,
    ) -> Option<SpreadingEvent> {
        let is_allowed = sample.may_start_trial
            && sample.route.transport == Transport::Esp
            && self.next_trial <= sample.now;
        let bottleneck = sample.bottleneck();
        let Bottleneck { cpu, .. } = bottleneck.filter(|it| is_allowed && it.share > 0.5)?;
        let rates = Rates {
            node: sample.node.total_rate(),
            pair: sample.pair.rate,
        };
        self.phase = match before {
            None => Phase::Native {
                limited: Some(rates),
            },
            Some(before) => Phase::Trial {
                baseline: Rates {
                    node: rates.node.max(before.node),
                    pair: rates.pair.max(before.pair),
                },
                started: sample.now,
                bytes: 0.0,
                measured: Duration::ZERO,
            },
        };
        before.map(|_| SpreadingEvent::TrialStarted { cpu })
    }

    fn finish_trial(&mut self, now: Instant, baseline: Rates, gain: f64) -> SpreadingEvent {
        let percent = percent(gain);
        if gain < MIN_TRIAL_GAIN {
            return self.give_up(now, SpreadingEvent::NoGain { percent });
        }
        self.backoff = FIRST_BACKOFF;
        self.phase = Phase::Kept {
            baseline,
            needed_at: now,
        };
        SpreadingEvent::Kept { percent }
    }

    fn give_up(&mut self, now: Instant, event: SpreadingEvent) -> SpreadingEvent {
        (self.phase, self.next_trial) = (NATIVE, now + self.backoff);
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        event
    }
}

fn is_decided_elsewhere(route: PeerRoute) -> bool {
    route.reason == RouteReason::Forced
        || (route.transport == Transport::Udp && route.address.is_some())
}

fn percent(fraction: f64) -> u32 {
    (100.0 * fraction).round() as u32
}
