//! The current state of CPU steering for received ESP, and the reason for its last change.
//!
//! [`cpu_steering`](super::cpu_steering) decides the state, and [`underlay`](super::underlay)
//! passes it to the compiler.

use std::fmt;

/// The desired CPU steering of received ESP packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SteeringState {
    /// The number of CPUs across which XDP steers ESP packets. 0 disables steering.
    pub cpus: u16,
    /// The most recent decision, if there has been one.
    pub decision: Option<SteeringDecision>,
    /// Whether an underlay device can run the XDP program.
    pub is_possible: bool,
}

impl SteeringState {
    /// Whether steering is on, or may still lift the limit of one CPU.
    pub const fn may_help(self) -> bool {
        self.is_possible && !matches!(self.decision, Some(SteeringDecision::GiveUp { .. }))
    }
}

/// A change of [`SteeringState`], with its reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SteeringDecision {
    /// `cpu` is the bottleneck, so steering is turned on for a trial.
    StartTrial { cpu: usize },
    /// `cpu` is the bottleneck, but no underlay device can run the XDP program.
    Unavailable { cpu: usize },
    /// The trial succeeded. `percent` is the throughput relative to that before the trial.
    Keep { percent: u32 },
    /// The trial gained too little. `percent` is the throughput relative to that before the trial.
    GiveUp { percent: u32 },
    /// Steering is turned off, because the result of the trial does not apply to the current
    /// traffic.
    Stop,
}

impl fmt::Display for SteeringDecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StartTrial { cpu } => write!(
                f,
                "CPU {cpu} is the bottleneck for received ESP traffic; testing whether it \
                 helps to spread the traffic across CPUs with XDP"
            ),
            Self::Unavailable { cpu } => write!(
                f,
                "CPU {cpu} is the bottleneck for received ESP traffic, and XDP cannot \
                 spread the traffic across CPUs on this host; if this persists, run `overlay \
                 doctor` for advice"
            ),
            Self::Keep { percent } => write!(
                f,
                "XDP keeps spreading received ESP traffic across CPUs: the rate is {percent} % \
                 of the previous rate"
            ),
            Self::GiveUp { percent } => write!(
                f,
                "XDP stopped spreading received ESP traffic across CPUs: the rate was {percent} \
                 % of the previous rate"
            ),
            Self::Stop => f.write_str(
                "XDP stopped spreading received ESP traffic until a CPU becomes the bottleneck \
                 again",
            ),
        }
    }
}
