//! The state of the flowtable and its lease that the host keeps between reconciliation passes.

use std::time::{Duration, Instant};

/// How long a kernel that refused the table is not asked again.
const REFUSED: Duration = Duration::from_secs(600);

/// What the host remembers of the table and the lease.
#[derive(Debug)]
pub(super) struct Flows {
    /// When the table was refused last.
    pub(super) refused: Option<Instant>,
    /// Whether the lease may still last.
    pub(super) leased: bool,
}

impl Default for Flows {
    fn default() -> Self {
        Self {
            refused: None,
            // Of the agent before this one.
            leased: true,
        }
    }
}

impl Flows {
    pub(super) fn are_refused(&self) -> bool {
        self.refused.is_some_and(|since| since.elapsed() < REFUSED)
    }
}
