//! Collects the nodes and the records that must be validated again, and decides when.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_cluster::id::NodeId;
use overlay_gossip::record::RecordKey;
use overlay_primitives::time::Instant;

/// The delay from the first change of a remote record until its validation. It coalesces bursts of
/// changes, such as an endpoint and its rows.
const VALIDATION_DELAY: Duration = Duration::from_millis(20);
/// The pause after a validation, for each endpoint that it covered. It limits the CPU time that
/// other nodes can consume by making every validation large.
const PAUSE_PER_ENDPOINT: Duration = Duration::from_micros(4);
/// If more records of one node change, all its endpoints are validated.
const MAX_RECORDS_PER_OWNER: usize = 32;

/// The changes that the next validation must cover.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The nodes whose endpoints may all have changed.
    pub owners: BTreeSet<NodeId>,
    /// The changed endpoint records and rows of each node.
    pub records: BTreeMap<NodeId, BTreeSet<RecordKey>>,
}

#[derive(Debug, Default)]
pub(super) struct PendingValidation {
    changes: Changes,
    /// When the validation is due, or `None` if none is pending.
    due: Option<Instant>,
    paused_until: Instant,
}

impl PendingValidation {
    /// Requests the validation of `owners` in the next recomputation.
    pub fn request(&mut self, owners: impl IntoIterator<Item = NodeId>) {
        self.changes.owners.extend(owners);
        self.due = Some(Instant::default());
    }

    /// Schedules a delayed validation of `owners`. It does not postpone a pending one.
    pub fn schedule(&mut self, owners: impl IntoIterator<Item = NodeId>, now: Instant) {
        self.changes.owners.extend(owners);
        let due = self.paused_until.max(now + VALIDATION_DELAY);
        self.due.get_or_insert(due);
    }

    /// Schedules a delayed validation of the endpoint that a changed record describes.
    pub fn schedule_record(&mut self, owner: NodeId, key: RecordKey, now: Instant) {
        let keys = self.changes.records.entry(owner).or_default();
        let has_room = keys.len() < MAX_RECORDS_PER_OWNER;
        if has_room {
            keys.insert(key);
        }
        self.schedule((!has_room).then_some(owner), now);
    }

    /// Returns the nodes whose endpoints will all be validated.
    pub const fn owners(&self) -> &BTreeSet<NodeId> {
        &self.changes.owners
    }

    pub const fn deadline(&self) -> Option<Instant> {
        self.due
    }

    /// Returns the changes to validate, if the validation is due.
    pub fn take_due(&mut self, now: Instant) -> Option<Changes> {
        self.due.take_if(|due| *due <= now)?;
        Some(std::mem::take(&mut self.changes))
    }

    /// Records that a validation has covered this many endpoints.
    pub fn finish(&mut self, endpoints: usize, now: Instant) {
        let endpoints = u32::try_from(endpoints).unwrap_or(u32::MAX);
        self.paused_until = now + PAUSE_PER_ENDPOINT * endpoints;
    }
}
