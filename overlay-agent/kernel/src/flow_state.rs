//! The state of the flowtable and its lease that the host keeps between reconciliation passes.

use std::time::{Duration, Instant};

/// Time to wait before retrying after the kernel has rejected the flowtable.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// Tracks whether the kernel rejected the flowtable and whether a flow lease may be active.
#[derive(Debug)]
pub(super) struct FlowLeaseState {
    /// Time at which the kernel last rejected the flowtable.
    pub(super) rejected_at: Option<Instant>,
    /// Whether the lease may still be active.
    pub(super) leased: bool,
}

impl Default for FlowLeaseState {
    fn default() -> Self {
        Self {
            rejected_at: None,
            // A previous agent's lease may still be active.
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
