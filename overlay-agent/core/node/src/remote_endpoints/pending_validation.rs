//! Collects the nodes and the records that must be validated again, and decides when.
//!
//! A *bulk sync* is a series of anti-entropy messages with many new records in a large cluster, as a
//! new node receives them. During a bulk sync, validations are less frequent and services defer their
//! new backends, which saves most of the passes and map writes.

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

/// Minimum number of changed records in a message of a bulk sync.
const BULK_MESSAGE_RECORDS: usize = 64;
/// The number of changed records after which a series of such messages is a bulk sync. A running
/// node receives shorter series whenever gossip has missed a burst of changes.
const BULK_SERIES_RECORDS: usize = 2048;
/// Minimum number of stored records for a bulk sync. Fewer records are installed quickly anyway.
const BULK_STORE_RECORDS: usize = 10_000;
/// A bulk sync ends this long after its last message.
const BULK_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces [`VALIDATION_DELAY`] during a bulk sync.
const BULK_VALIDATION_DELAY: Duration = Duration::from_millis(250);
/// The time after which deferred backends are released even if the bulk sync continues.
const MAX_DEFERRAL: Duration = Duration::from_secs(60);

/// The changes that the next validation must cover.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The nodes whose endpoints may all have changed.
    pub owners: BTreeSet<NodeId>,
    /// The changed endpoint records and rows of each node.
    pub records: BTreeMap<NodeId, BTreeSet<RecordKey>>,
}

#[derive(Debug, Default)]
pub(crate) struct PendingValidation {
    changes: Changes,
    /// When the validation is due, or `None` if none is pending.
    due: Option<Instant>,
    paused_until: Instant,
    /// The end of the latest series of large messages, and the number of records that it changed.
    series_until: Instant,
    series_records: usize,
    /// The time since which some service has had deferred backends.
    deferred_since: Option<Instant>,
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
        let delay = match self.is_bulk_sync(now) {
            true => BULK_VALIDATION_DELAY,
            false => VALIDATION_DELAY,
        };
        let due = self.paused_until.max(now + delay);
        self.due.get_or_insert(due);
    }

    /// Records that an anti-entropy message has changed `changed` of the `stored` records.
    pub fn on_sync_message(&mut self, changed: usize, stored: usize, now: Instant) {
        if changed >= BULK_MESSAGE_RECORDS && stored >= BULK_STORE_RECORDS {
            if now >= self.series_until {
                self.series_records = 0;
            }
            self.series_records = self.series_records.saturating_add(changed);
            self.series_until = now + BULK_TIMEOUT;
        }
    }

    pub fn is_bulk_sync(&self, now: Instant) -> bool {
        now < self.series_until && self.series_records >= BULK_SERIES_RECORDS
    }

    /// Returns whether the backends that are deferred at `now` must be released. If the bulk sync
    /// continues, later backends wait for another [`MAX_DEFERRAL`].
    pub fn end_deferral(&mut self, now: Instant) -> bool {
        let overdue = (self.deferred_since).take_if(|it| now.since(*it) >= MAX_DEFERRAL);
        overdue.is_some() || !self.is_bulk_sync(now)
    }

    /// Records whether a validation has left deferred backends, which need another validation.
    pub fn set_deferred_backends(&mut self, has_deferred: bool, now: Instant) {
        self.deferred_since = has_deferred.then_some(self.deferred_since.unwrap_or(now));
        if has_deferred {
            self.schedule([], now);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::from_start(Duration::from_secs(1));

    #[test]
    fn only_large_messages_in_a_large_cluster_delay_the_validation() {
        for (changed, stored, delay) in [
            (
                BULK_MESSAGE_RECORDS - 1,
                BULK_STORE_RECORDS,
                VALIDATION_DELAY,
            ),
            (
                BULK_MESSAGE_RECORDS,
                BULK_STORE_RECORDS - 1,
                VALIDATION_DELAY,
            ),
            (
                BULK_MESSAGE_RECORDS,
                BULK_STORE_RECORDS,
                BULK_VALIDATION_DELAY,
            ),
        ] {
            let mut pending = PendingValidation::default();
            for _ in 0..BULK_SERIES_RECORDS {
                pending.on_sync_message(changed, stored, START);
            }
            pending.schedule([], START);
            assert_eq!(pending.deadline(), Some(START + delay));
            assert!(pending.end_deferral(START + BULK_TIMEOUT));
        }
    }

    #[test]
    fn short_series_of_a_running_node_are_no_bulk_sync() {
        let mut pending = PendingValidation::default();
        for now in [START, START + BULK_TIMEOUT] {
            pending.on_sync_message(BULK_SERIES_RECORDS - 1, BULK_STORE_RECORDS, now);
            pending.schedule([], now);
            assert!(pending.end_deferral(now));
            assert!(pending.take_due(now + VALIDATION_DELAY).is_some());
        }
    }

    #[test]
    fn endless_bulk_sync_cannot_defer_backends_forever() {
        let (mut pending, mut now) = (PendingValidation::default(), START);
        while now < START + MAX_DEFERRAL * 2 {
            pending.on_sync_message(BULK_SERIES_RECORDS, BULK_STORE_RECORDS, now);
            assert_eq!(pending.end_deferral(now), now == START + MAX_DEFERRAL);
            pending.set_deferred_backends(true, now);
            now = pending.deadline().expect("another validation is scheduled");
            assert!(pending.take_due(now).is_some());
        }
        pending.set_deferred_backends(false, now);
        assert!(pending.deadline().is_none() && !pending.end_deferral(now));
    }
}
