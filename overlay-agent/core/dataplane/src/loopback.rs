//! Decides when the flowtable is on the loopback device.
//!
//! Older kernels reject a saved ruleset whose flowtable names a missing device, and only `lo` exists
//! at every boot. A flowtable on `lo` slows the host's own loopback traffic down, so it is there only
//! while it saves more than it costs.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

/// The name of the loopback device.
pub const LOOPBACK_DEVICE: &str = "lo";
/// The sysctls that let `lo` forward IPv4 packets from a local address. The host's own loopback packets
/// keep their route, so these do not affect them. IPv6 has only the global switch.
pub const LOOPBACK_SYSCTLS: [&str; 2] = [
    "net/ipv4/conf/lo/accept_local",
    "net/ipv4/conf/lo/forwarding",
];

/// The overlay is busy from this many encrypted packets without GSO per second.
const BUSY_RATE: f64 = 10_000.0;
/// The flowtable stays for this long after the overlay was last busy.
const QUIET_TIME: Duration = Duration::from_secs(60);
/// The pause after packets from `lo` have disappeared. The cause may be a short outage, or a rule that
/// drops some packets at each attempt, so the pause doubles until `lo` has worked for [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_secs(60);
const MAX_PAUSE: Duration = Duration::from_secs(24 * 3600);
/// A shorter sample could mistake a burst for a load.
const MIN_SAMPLE_TIME: Duration = Duration::from_secs(2);

/// The setting `loopback_flowtable`. It has no effect on a kernel whose flowtable is on `ovl-in`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LoopbackMode {
    /// Only on a host with NAT, and only while the overlay is busy with small packets.
    #[default]
    Auto,
    On,
    Off,
}

impl LoopbackMode {
    /// The flowtable turns connection tracking and NAT on for all of the host's packets. On a host
    /// that has neither, that is two thirds of its cost.
    pub const fn for_host(self, has_nat: bool) -> Self {
        match self {
            Self::Auto if !has_nat => Self::Off,
            _ => self,
        }
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Whether encrypted packets re-enter the IP stack through `lo`. It prints as the change to that state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LoopbackState {
    #[default]
    Unused,
    InUse,
    /// The packets have disappeared.
    Blocked,
}

impl fmt::Display for LoopbackState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unused => "small encrypted packets use no flowtable on lo",
            Self::InUse => "small encrypted packets use a flowtable on lo",
            Self::Blocked => {
                "small encrypted packets paused their use of a flowtable on lo, because they did not \
                 reach the underlay; unless a peer was unreachable, check the rules and programs for \
                 lo, or set `loopback_flowtable` to `off`"
            }
        })
    }
}

/// The sums of the map `loopback_stats` over all CPUs.
#[derive(Debug, Clone, Copy, Default)]
pub struct LoopbackCounters {
    pub small_packets: u64,
    pub failures: u64,
}

/// The state machine. All times are on one monotonic clock.
#[derive(Debug)]
pub struct LoopbackSwitch {
    sampled_at: Duration,
    counters: LoopbackCounters,
    busy_until: Duration,
    blocked_until: Duration,
    next_pause: Duration,
}

impl LoopbackSwitch {
    /// `is_in_use` keeps the flowtable of the previous agent until the load is known.
    pub fn new(now: Duration, counters: LoopbackCounters, is_in_use: bool) -> Self {
        Self {
            sampled_at: now,
            counters,
            busy_until: now + QUIET_TIME * u32::from(is_in_use),
            blocked_until: Duration::ZERO,
            next_pause: FIRST_PAUSE,
        }
    }

    pub fn update(
        &mut self,
        now: Duration,
        counters: LoopbackCounters,
        mode: LoopbackMode,
    ) -> LoopbackState {
        if counters.failures > std::mem::replace(&mut self.counters.failures, counters.failures) {
            if now >= self.blocked_until + MAX_PAUSE {
                self.next_pause = FIRST_PAUSE;
            }
            self.blocked_until = now + self.next_pause;
            self.next_pause = (2 * self.next_pause).min(MAX_PAUSE);
        }
        let elapsed = now.saturating_sub(self.sampled_at);
        if elapsed >= MIN_SAMPLE_TIME {
            let packets = (counters.small_packets).saturating_sub(self.counters.small_packets);
            if packets as f64 >= BUSY_RATE * elapsed.as_secs_f64() {
                self.busy_until = now + QUIET_TIME;
            }
            (self.sampled_at, self.counters) = (now, counters);
        }
        match mode {
            LoopbackMode::Off => {
                // Turning the setting off and on again allows another attempt.
                self.blocked_until = Duration::ZERO;
                LoopbackState::Unused
            }
            _ if now < self.blocked_until => LoopbackState::Blocked,
            LoopbackMode::Auto if now >= self.busy_until => LoopbackState::Unused,
            LoopbackMode::Auto | LoopbackMode::On => LoopbackState::InUse,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{LoopbackMode::*, LoopbackState::*, *};

    /// Runs samples of ten seconds, each with a mode, a packet rate and a number of failures.
    fn run(is_in_use: bool, samples: &[(LoopbackMode, u64, u64)]) -> Vec<LoopbackState> {
        let (mut now, mut counters) = (Duration::from_secs(5), LoopbackCounters::default());
        let mut switch = LoopbackSwitch::new(now, counters, is_in_use);
        let sample = |&(mode, rate, failures): &(LoopbackMode, u64, u64)| {
            now += Duration::from_secs(10);
            counters.small_packets += 10 * rate;
            counters.failures += failures;
            switch.update(now, counters, mode)
        };
        samples.iter().map(sample).collect()
    }

    #[test]
    fn flowtable_is_used_from_a_busy_sample_until_a_quiet_minute_has_passed() {
        let mut samples = [(Auto, 9_999, 0); 8];
        samples[1].1 = 10_000;
        let expected = [Unused, InUse, InUse, InUse, InUse, InUse, InUse, Unused];
        assert_eq!(run(false, &samples), expected);
        assert_eq!(run(true, &[(Auto, 0, 0); 6]), expected[2..]);
    }

    #[test]
    fn setting_overrides_the_load() {
        assert_eq!(run(true, &[(On, 0, 0), (Off, 1 << 20, 0)]), [InUse, Unused]);
        assert_eq!([Auto, On].map(|it| it.for_host(false)), [Off, On]);
    }

    #[test]
    fn failure_blocks_the_flowtable_until_the_setting_was_off() {
        let samples = [(On, 0, 1), (Auto, 1 << 20, 0), (Off, 0, 0), (On, 0, 0)];
        assert_eq!(run(true, &samples), [Blocked, Blocked, Unused, InUse]);
    }

    #[test]
    fn pause_doubles_with_each_failure() {
        let mut samples = [(On, 0, 0); 30];
        (samples[0].2, samples[10].2) = (1, 1);
        let states = run(true, &samples);
        let runs = states.chunk_by(PartialEq::eq).map(|it| (it[0], it.len()));
        let expected = [(Blocked, 6), (InUse, 4), (Blocked, 12), (InUse, 8)];
        assert_eq!(Vec::from_iter(runs), expected);
    }

    #[test]
    fn burst_between_two_close_checks_is_no_load() {
        let mut switch = LoopbackSwitch::new(Duration::ZERO, LoopbackCounters::default(), false);
        let burst = LoopbackCounters {
            small_packets: 5_000,
            failures: 0,
        };
        let states = [50, 10_000].map(|ms| switch.update(Duration::from_millis(ms), burst, Auto));
        assert_eq!(states, [Unused; 2]);
    }
}
