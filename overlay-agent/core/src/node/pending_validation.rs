//! Collects the nodes whose endpoints must be validated again, and decides when.

use std::{collections::BTreeSet, time::Duration};

use crate::{cluster::id::NodeId, time::Instant};

/// The delay from the first change of a remote record until its validation. It coalesces bursts of
/// changes, such as an endpoint and its rows.
const VALIDATION_DELAY: Duration = Duration::from_millis(20);
/// The pause after a validation, for each endpoint that it covered. It limits the CPU time that
/// other nodes can consume by making every validation large.
const PAUSE_PER_ENDPOINT: Duration = Duration::from_micros(4);

#[derive(Debug, Default)]
pub(super) struct PendingValidation {
    owners: BTreeSet<NodeId>,
    /// When the validation is due, or `None` if none is pending.
    due: Option<Instant>,
    paused_until: Instant,
}

impl PendingValidation {
    /// Requests the validation of `owners` in the next recomputation.
    pub fn request(&mut self, owners: impl IntoIterator<Item = NodeId>) {
        self.owners.extend(owners);
        self.due = Some(Instant::default());
    }

    /// Schedules a delayed validation of `owners`. It does not postpone a pending one.
    pub fn schedule(&mut self, owners: impl IntoIterator<Item = NodeId>, now: Instant) {
        self.owners.extend(owners);
        let due = self.paused_until.max(now + VALIDATION_DELAY);
        self.due.get_or_insert(due);
    }

    pub const fn owners(&self) -> &BTreeSet<NodeId> {
        &self.owners
    }

    pub const fn deadline(&self) -> Option<Instant> {
        self.due
    }

    /// Returns the owners to validate, if the validation is due.
    pub fn take_due(&mut self, now: Instant) -> Option<BTreeSet<NodeId>> {
        self.due.take_if(|due| *due <= now)?;
        Some(std::mem::take(&mut self.owners))
    }

    /// Records that a validation has covered this many endpoints.
    pub fn finish(&mut self, endpoints: usize, now: Instant) {
        let endpoints = u32::try_from(endpoints).unwrap_or(u32::MAX);
        self.paused_until = now + PAUSE_PER_ENDPOINT * endpoints;
    }
}
