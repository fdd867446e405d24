//! The state of the flowtable and its lease that the host keeps between reconciliation passes.

use std::time::{Duration, Instant};

use overlay_firewall::FlowTableError;

use crate::probes::features;

/// Time to wait before retrying after the kernel has rejected the flowtable.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// Tracks whether the kernel rejected the flowtable and whether a flow lease may be active.
#[derive(Debug)]
pub(crate) struct FlowLeaseState {
    /// Time at which the kernel last rejected the flowtable.
    pub(crate) rejected_at: Option<Instant>,
    /// Whether a probe has shown that the agent may use the flowtable.
    is_usable: bool,
    /// Whether the flowtable must be on the loopback device.
    needs_loopback: bool,
    /// Whether the lease may still be active.
    pub(crate) leased: bool,
}

impl Default for FlowLeaseState {
    fn default() -> Self {
        Self {
            rejected_at: None,
            is_usable: false,
            needs_loopback: false,
            // A previous agent's lease may still be active.
            leased: true,
        }
    }
}

impl FlowLeaseState {
    /// Probes the kernel, unless the result is known. The probe loads the flowtable's modules.
    pub(crate) async fn probe(&mut self) {
        if self.is_usable || self.was_recently_rejected() {
            return;
        }
        match features::flow_table_error().await {
            None => self.is_usable = true,
            Some(FlowTableError::NeedsDevice) => {
                (self.is_usable, self.needs_loopback) = (true, true)
            }
            Some(error) => {
                tracing::debug!(%error, "encrypted traffic uses no flowtable");
                self.rejected_at = Some(Instant::now());
            }
        }
    }

    /// Whether the flowtable cannot be on `ovl-in`.
    pub(crate) fn is_table_rejected(&self) -> bool {
        self.needs_loopback || self.was_recently_rejected()
    }

    pub(crate) fn may_use_loopback(&self) -> bool {
        self.needs_loopback && !self.was_recently_rejected()
    }

    pub(crate) const fn needs_loopback(&self) -> bool {
        self.needs_loopback
    }

    fn was_recently_rejected(&self) -> bool {
        self.rejected_at
            .is_some_and(|since| since.elapsed() < RETRY_DELAY)
    }
}
