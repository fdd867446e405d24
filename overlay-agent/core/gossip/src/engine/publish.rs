//! Publishes, withdraws and compacts this node's own gossip records.

use std::time::Duration;

use overlay_cluster::id::{EpochName, Generation};
use overlay_primitives::{secret::Secret, time::Instant};

use super::{Gossip, GossipAction, RecordOutcome};
use crate::{
    envelope::{BootNonce, EnvelopeSealer},
    member_keys::MemberKeyLookup,
    membership::MAX_BROADCASTS,
    record::{
        Record, RecordBody, RecordContent, RecordError, RecordKey, RecordVersion, SignedRecord,
    },
    store::{MAX_RECORDS_PER_OWNER, RecordStoreError},
};

/// Time allowed for rewritten records to propagate before a floor record invalidates their old
/// versions.
///
/// A node that received the floor first would drop the old versions, and lack the records until its
/// next anti-entropy exchange.
const FLOOR_DELAY: Duration = Duration::from_secs(30);
/// Minimum number of tombstones that triggers compaction. There must also be at least as many
/// tombstones as live records, unless they fill half of the quota that the live records leave.
const COMPACTION_THRESHOLD: usize = 64;

/// An error from publishing or withdrawing one of this node's records.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The content of the record is invalid.
    #[error("cannot publish the gossip record: {0}")]
    Record(#[from] RecordError),
    /// This node is not in the member list, or has reached its record quota.
    #[error("cannot publish the gossip record: {0}")]
    Rejected(#[from] RecordStoreError),
    /// The floor record cannot be withdrawn. Gossip manages it, see [`Gossip::finish_publishing`].
    #[error(
        "cannot withdraw the floor record: other nodes need it to recognize which of this node's \
         gossip announcements are outdated"
    )]
    Floor,
}

impl<R: MemberKeyLookup> Gossip<R> {
    /// Publishes a record of this node, unless an identical record is already published.
    ///
    /// In a node record, the boot nonce is overwritten with the nonce that this agent uses for its
    /// datagrams.
    pub fn publish(
        &mut self,
        now: Instant,
        mut body: RecordBody,
    ) -> Result<Vec<GossipAction>, PublishError> {
        if let RecordBody::Node(node) = &mut body {
            node.boot = self.sealer.boot();
        }
        if self.store.get(self.local_node, &body.key()).as_ref() == Some(&body) {
            return Ok(Vec::new());
        }
        self.write_record(now, RecordContent::Live(body))
    }

    /// Deletes one of this node's records cluster-wide by publishing a tombstone. Does nothing if
    /// the record does not exist.
    pub fn withdraw(
        &mut self,
        now: Instant,
        key: RecordKey,
    ) -> Result<Vec<GossipAction>, PublishError> {
        if key == RecordKey::Floor {
            return Err(PublishError::Floor);
        }
        if self.store.get(self.local_node, &key).is_none() {
            return Ok(Vec::new());
        }
        let actions = self.write_record(now, RecordContent::Deleted(key))?;
        let tombstones = self.store.tombstone_count(self.local_node);
        let live = self.store.record_count_of(self.local_node) - tombstones;
        let room = MAX_RECORDS_PER_OWNER.saturating_sub(live);
        if tombstones >= COMPACTION_THRESHOLD.max(live.min(room / 2)) {
            self.compact_tombstones(now);
        }
        Ok(actions)
    }

    /// Republishes all live records with new versions, and schedules a floor record that replaces
    /// the older tombstones.
    pub fn compact_tombstones(&mut self, now: Instant) {
        if self.store.tombstone_count(self.local_node) > 0 && !self.timers.has_pending_floor() {
            let below = self.rewrite_live_records(now);
            self.timers.schedule_floor(now + FLOOR_DELAY, below);
        }
    }

    /// Signals that this node has published all its records after startup.
    ///
    /// Other nodes may still hold records from an earlier run of this agent. When this node
    /// receives such a record, it schedules a floor record, which invalidates every old record that
    /// was not republished. The other nodes keep the old records until the floor record arrives,
    /// except for endpoints, which this node withdraws immediately.
    pub fn finish_publishing(&mut self, now: Instant) {
        self.timers.publishing_finished = true;
        self.expire_stale_records(now);
    }

    fn expire_stale_records(&mut self, now: Instant) {
        let below = RecordVersion {
            generation: self.generation,
            counter: 0,
        };
        let due = self.timers.publishing_finished
            && self.timers.has_stale_records
            && !self.timers.has_pending_floor();
        if due && self.store.floor(self.local_node) < below {
            self.timers.has_stale_records = false;
            let raise_at = now + FLOOR_DELAY + self.jittered(FLOOR_DELAY);
            self.timers.schedule_floor(raise_at, below);
        }
    }

    pub(super) fn write_record(
        &mut self,
        now: Instant,
        content: RecordContent,
    ) -> Result<Vec<GossipAction>, PublishError> {
        let key = content.key();
        let record = Record {
            owner: self.local_node,
            version: RecordVersion {
                generation: self.generation,
                counter: self.counter,
            },
            content,
        };
        let signed = SignedRecord::new(record, self.cluster, &self.key)?;
        let change = self.store.apply(signed, &self.member_list)?;
        self.counter += 1;
        self.unsent.insert(key);
        self.queue_unsent_records(0);
        self.timers.schedule_gossip(now);
        let owner = self.local_node;
        let keys = change.keys.into_iter();
        Ok(keys
            .map(|key| GossipAction::RecordChanged { owner, key })
            .collect())
    }

    /// Republishes every live record with a new version. Returns a lower bound of the new versions,
    /// for use as the floor.
    fn rewrite_live_records(&mut self, now: Instant) -> RecordVersion {
        let below = RecordVersion {
            generation: self.generation,
            counter: self.counter,
        };
        let live: Vec<_> = self
            .store
            .records_of(self.local_node)
            .map(|signed| signed.record().content)
            .filter(|content| content.body().is_some())
            .collect();
        for content in live {
            let written = self.write_record(now, content);
            debug_assert_eq!(written, Ok(Vec::new()), "the same content in a known key");
        }
        below
    }

    /// Moves this node's unsent records into the broadcast queue. The node record goes first,
    /// followed by the endpoints.
    ///
    /// Only `at_least` records are added once the queue is half full. A burst would otherwise evict
    /// its own records before they are sent.
    pub(super) fn queue_unsent_records(&mut self, at_least: usize) {
        let room = (MAX_BROADCASTS / 2).saturating_sub(self.membership.record_backlog());
        for key in std::iter::from_fn(|| self.unsent.pop_first()).take(room.max(at_least)) {
            if let Some(signed) = self.store.get_signed(self.local_node, &key) {
                self.membership.broadcast(&signed);
            }
        }
    }

    /// Returns whether a record from an earlier run announces an endpoint that no longer
    /// exists, for example after a reboot. Other nodes would send to that endpoint until the floor
    /// record arrives. The tombstones leave half of the quota to new endpoints.
    fn is_lost_endpoint(&self, record: &Record, key: RecordKey) -> bool {
        self.timers.publishing_finished
            && record.content.body().is_some()
            && matches!(key, RecordKey::Endpoint { .. })
            && !self.store.contains(self.local_node, &key)
            && self.store.record_count_of(self.local_node) < MAX_RECORDS_PER_OWNER / 2
    }

    /// Handles a record of this node that was received from another node. Usually the record comes
    /// from an earlier run of this agent.
    ///
    /// A record of the current or a later generation may replace what this run has written. Then the
    /// stored generation was lost or reverted, or a second node uses the same key. This node switches
    /// to a higher generation. `record` is the decoded form of `signed`, and `key` is its key.
    pub(super) fn handle_own_record(
        &mut self,
        now: Instant,
        signed: &SignedRecord,
        record: &Record,
        key: RecordKey,
        actions: &mut Vec<GossipAction>,
    ) -> RecordOutcome {
        let version = record.version;
        if version < self.store.floor(self.local_node) {
            return RecordOutcome::Ignored;
        }
        let is_stale = version.generation < self.generation;
        let stored = self.store.get_signed(self.local_node, &key);
        let is_foreign = !is_stale && stored.is_none_or(|it| signed.supersedes(&it));
        let is_lost = is_stale && self.is_lost_endpoint(record, key);
        let is_relevant = (is_stale && !self.timers.has_stale_records) || is_lost || is_foreign;
        if !is_relevant {
            return RecordOutcome::Ignored;
        }
        if !signed.verify(self.cluster, &self.key.verifying_key()) {
            return RecordOutcome::Forged;
        }
        if is_lost {
            // If the write fails, the floor record removes the endpoint later.
            let written = self.write_record(now, RecordContent::Deleted(key));
            actions.extend(written.unwrap_or_default());
            if self.timers.has_stale_records {
                return RecordOutcome::Ignored;
            }
        }
        if !self.generation_raise_limit.try_acquire(now) {
            return RecordOutcome::Ignored;
        }
        self.timers.has_stale_records = true;
        if is_foreign && let Some(generation) = generation_after(version.generation) {
            self.switch_generation(now, generation, actions);
        }
        self.expire_stale_records(now);
        RecordOutcome::Ignored
    }

    /// Continues as if the agent had restarted: with the datagram key of a new boot nonce, and in a
    /// generation above `known`, which is returned. `epoch` is the active epoch with its secret.
    pub fn renew(
        &mut self,
        now: Instant,
        known: Generation,
        boot: BootNonce,
        epoch: Option<(EpochName, &Secret)>,
    ) -> Option<(Generation, Vec<GossipAction>)> {
        let generation = generation_after(known.max(self.generation))?;
        self.sealer = EnvelopeSealer::new(self.local_node, boot);
        if let Some((name, secret)) = epoch {
            self.sealer.activate(name, secret);
        }
        let record = self.store.get(self.local_node, &RecordKey::Node);
        let published = record.and_then(|body| self.publish(now, body).ok());
        let mut actions = published.unwrap_or_default();
        self.switch_generation(now, generation, &mut actions);
        self.timers.has_stale_records = true;
        self.expire_stale_records(now);
        Some((generation, actions))
    }

    fn switch_generation(
        &mut self,
        now: Instant,
        generation: Generation,
        actions: &mut Vec<GossipAction>,
    ) {
        self.generation = generation;
        self.counter = 0;
        self.rewrite_live_records(now);
        let effects = self.membership.set_generation(now, generation);
        self.apply_effects(now, effects, actions);
        actions.push(GossipAction::GenerationRaised { generation });
    }
}

/// Returns the next generation, or `None` if records cannot have such a high version.
fn generation_after(known: Generation) -> Option<Generation> {
    let first = RecordVersion {
        generation: Generation(known.0.checked_add(1)?),
        counter: 0,
    };
    (!first.is_out_of_range()).then_some(first.generation)
}
