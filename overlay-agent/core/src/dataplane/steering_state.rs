//! The current state of CPU steering for received ESP, and the reason for its last change.
//!
//! [`spreading`](super::spreading) decides the state, and [`underlay`](super::underlay) passes it to the compiler.

use std::fmt;

/// What is wanted of XDP now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Spread {
    /// Over how many processors it spreads ESP; 0 leaves that where it arrives.
    pub processors: u16,
    /// The last one.
    pub decision: Option<Decision>,
}

/// A change of [`Spread`], with its reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// This processor is the bottleneck.
    Try { processor: usize },
    /// The same, where no device may run the program.
    Unable { processor: usize },
    /// So much arrives, in percent of before.
    Keep { percent: u32 },
    /// The same, and it is too little.
    GiveUp { percent: u32 },
    /// What the trial has shown does not hold for the traffic of now.
    End,
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Try { processor } => write!(
                f,
                "CPU {processor} is the bottleneck for received ESP traffic; testing whether it \
                 helps to spread the traffic across CPUs with XDP"
            ),
            Self::Unable { processor } => write!(
                f,
                "CPU {processor} is the bottleneck for received ESP traffic, and XDP cannot \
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
            Self::End => f.write_str(
                "XDP stopped spreading received ESP traffic until a CPU becomes the bottleneck \
                 again",
            ),
        }
    }
}
