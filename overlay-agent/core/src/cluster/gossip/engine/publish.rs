//! The records that this node publishes.

use std::time::Duration;

use super::{Gossip, GossipAction, RecordOutcome};
use crate::{
    cluster::{
        gossip::{
            member_keys::MemberKeyLookup,
            record::{
                Record, RecordBody, RecordContent, RecordError, RecordKey, RecordVersion,
                SignedRecord,
            },
            store::RecordStoreError,
        },
        id::Generation,
    },
    time::Instant,
};

/// Time that rewritten records have to spread before the floor voids the old ones. A node that
/// missed them would drop the old ones and lack both until its next anti-entropy exchange.
const FLOOR_DELAY: Duration = Duration::from_secs(30);
/// Tombstones, beyond the number of live records, from which on the floor is raised.
const COMPACTION_THRESHOLD: usize = 64;

/// Why a record of this node cannot be published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The content of the record is invalid.
    #[error("cannot publish the gossip record: {0}")]
    Record(#[from] RecordError),
    /// This node is not in the roster, or has too many records.
    #[error("cannot publish the gossip record: {0}")]
    Rejected(#[from] RecordStoreError),
    /// The floor is raised by [`Gossip::finish_publishing`] and never deleted.
    #[error(
        "cannot withdraw the floor record: other nodes need it to recognize which of this node's \
         gossip announcements are outdated"
    )]
    Floor,
}

impl<R: MemberKeyLookup> Gossip<R> {
    /// Publishes a record of this node, unless it is published already. The boot nonce of a node
    /// record is replaced by the one of this start, with which the datagrams are sealed.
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

    /// Withdraws a record of this node from all nodes. A record that does not exist is ignored.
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
        let live = self.store.records_of(self.local_node).count() - tombstones;
        if tombstones >= COMPACTION_THRESHOLD.max(live) {
            self.compact_tombstones(now);
        }
        Ok(actions)
    }

    /// Writes all live records again, so that a floor can soon replace the tombstones.
    pub fn compact_tombstones(&mut self, now: Instant) {
        if self.store.tombstone_count(self.local_node) > 0 && !self.timers.has_pending_floor() {
            let below = self.rewrite_live_records(now);
            self.timers.schedule_floor(now + FLOOR_DELAY, below);
        }
    }

    /// Declares that this node has published all its records. A record of an earlier start that was
    /// not published again is voided soon after one of that start is received; until then other
    /// nodes keep it.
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
        self.queue_unsent_records();
        self.timers.schedule_gossip(now);
        let owner = self.local_node;
        let keys = change.keys.into_iter();
        Ok(keys
            .map(|key| GossipAction::RecordChanged { owner, key })
            .collect())
    }

    /// Writes every live record again, and returns a version that all of them reach.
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

    /// Queues own records for dissemination while there is room: the node record first, then
    /// endpoints.
    pub(super) fn queue_unsent_records(&mut self) {
        while let Some(key) = self.unsent.first().copied() {
            let signed = self.store.get_signed(self.local_node, &key);
            if signed.is_some_and(|signed| !self.membership.broadcast(signed)) {
                break;
            }
            self.unsent.pop_first();
        }
    }

    /// Handles a record of this node that another node sent. It is mostly one of an earlier start.
    /// A higher version than this start has written means that the stored generation was lost or
    /// that a second node has this key, so this node continues with a higher generation.
    pub(super) fn handle_own_record(
        &mut self,
        now: Instant,
        signed: &SignedRecord,
        actions: &mut Vec<GossipAction>,
    ) -> RecordOutcome {
        let version = signed.version();
        let next = RecordVersion {
            generation: self.generation,
            counter: self.counter,
        };
        let is_stale = version.generation < self.generation
            && version >= self.store.floor(self.local_node)
            && !self.timers.has_stale_records;
        let is_relevant = is_stale || version >= next;
        let key = self.key.verifying_key();
        if !is_relevant {
            return RecordOutcome::Ignored;
        }
        if !signed.verify(self.cluster, &key) {
            return RecordOutcome::Forged;
        }
        if !self.generation_raise_limit.try_acquire(now) {
            return RecordOutcome::Ignored;
        }
        self.timers.has_stale_records = true;
        if version >= next {
            let generation = Generation(version.generation.0 + 1);
            let first = RecordVersion {
                generation,
                counter: 0,
            };
            if first.is_out_of_range() {
                return RecordOutcome::Ignored;
            }
            self.generation = generation;
            self.counter = 0;
            self.rewrite_live_records(now);
            let effects = self.membership.set_generation(now, generation);
            self.apply_effects(now, effects, actions);
            actions.push(GossipAction::GenerationRaised { generation });
        }
        self.expire_stale_records(now);
        RecordOutcome::Ignored
    }
}
