//! The changes of a pair's lanes and transport that operators see as events.

use std::fmt;

/// A decision about the traffic from one peer. Each `percent` is the node's decryption rate relative
/// to that before the trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpreadingEvent {
    AllLanes,
    UsualLanes,
    TrialStarted {
        cpu: usize,
    },
    Kept {
        percent: u32,
    },
    NoGain {
        percent: u32,
    },
    /// The pair has not switched to UDP with a port per lane, or that path has failed.
    UdpUnavailable,
    NoLongerNeeded,
    /// `share` is the percentage of the pair's bytes on the busiest receive queue.
    PortsChanged {
        share: u32,
    },
}

impl fmt::Display for SpreadingEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AllLanes => f.write_str("the pair is busy, so it uses all 16 lanes"),
            Self::UsualLanes => {
                f.write_str("the pair is quiet, so it uses the usual number of lanes again")
            }
            Self::TrialStarted { cpu } => write!(
                f,
                "CPU {cpu} is the bottleneck; testing whether ESP in UDP spreads the traffic across \
                 more CPUs"
            ),
            Self::Kept { percent } => write!(
                f,
                "the pair keeps ESP in UDP: the rate is {percent} % of the previous rate"
            ),
            Self::NoGain { percent } => write!(
                f,
                "the pair returns to native ESP: with UDP, the rate was {percent} % of the previous \
                 rate; run `overlay doctor` for advice"
            ),
            Self::UdpUnavailable => f.write_str(
                "the pair uses native ESP, because UDP with a port per lane does not work; allow \
                 UDP to the control port from any source port, and check the peer's `transport` \
                 setting",
            ),
            Self::NoLongerNeeded => {
                f.write_str("the pair returns to native ESP, because one CPU is enough again")
            }
            Self::PortsChanged { share } => write!(
                f,
                "lanes have moved to other UDP ports: the busiest receive queue has {share} % of \
                 the pair's bytes"
            ),
        }
    }
}
