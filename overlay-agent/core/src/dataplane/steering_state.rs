//! The current state of CPU steering for received ESP, and the reason for its last change.
//!
//! [`spreading`](super::spreading) decides the state, and [`underlay`](super::underlay) passes it to the compiler.

use std::fmt;

/// What is wanted of XDP now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SteeringState {
    /// Over how many processors it spreads ESP; 0 leaves that where it arrives.
    pub cpus: u16,
    /// The last one.
    pub decision: Option<SteeringDecision>,
}

/// A change of [`SteeringState`], with its reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SteeringDecision {
    /// This processor is the bottleneck.
    StartTrial { cpu: usize },
    /// The same, where no device may run the program.
    Unavailable { cpu: usize },
    /// So much arrives, in percent of before.
    Keep { percent: u32 },
    /// The same, and it is too little.
    GiveUp { percent: u32 },
    /// What the trial has shown does not hold for the traffic of now.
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
                 spread the traffic across CPUs on this host: run `overlay doctor` for advice"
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
