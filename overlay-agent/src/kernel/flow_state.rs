//! The state of the flowtable and its lease that the host keeps between reconciliation passes.

use std::time::{Duration, Instant};

/// How long a kernel that refused the table is not asked again.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// What the host remembers of the table and the lease.
#[derive(Debug)]
pub(super) struct FlowLeaseState {
    /// When the table was refused last.
    pub(super) rejected_at: Option<Instant>,
    /// Whether the lease may still last.
    pub(super) leased: bool,
}

impl Default for FlowLeaseState {
    fn default() -> Self {
        Self {
            rejected_at: None,
            // Of the agent before this one.
            leased: true,
        }
    }
}

impl FlowLeaseState {
    pub(super) fn is_table_rejected(&self) -> bool {
        self.rejected_at
            .is_some_and(|since| since.elapsed() < RETRY_DELAY)
    }
}
