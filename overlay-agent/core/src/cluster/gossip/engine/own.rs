//! The records that this node publishes.

use std::time::Duration;

use super::{Gossip, GossipAction, Taken};
use crate::{
    cluster::{
        gossip::{
            member_keys::MemberKeyLookup,
            record::{Body, Content, Record, RecordError, RecordKey, Signed, Version},
            store::RecordStoreError,
        },
        id::Generation,
    },
    time::Instant,
};

/// Time that rewritten records have to spread before the floor voids the old ones. A node that
/// missed them would drop the old ones and lack both until its next anti-entropy exchange.
const SETTLE: Duration = Duration::from_secs(30);
/// Tombstones, beyond the number of live records, from which on the floor is raised.
const MANY_TOMBSTONES: usize = 64;

/// Why a record of this node cannot be published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The content of the record is invalid.
    #[error("cannot publish the gossip record: {0}")]
    Record(#[from] RecordError),
    /// This node is not in the roster, or has too many records.
    #[error("cannot publish the gossip record: {0}")]
    Refused(#[from] RecordStoreError),
    /// The floor is raised by [`Gossip::complete`] and never deleted.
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
        mut body: Body,
    ) -> Result<Vec<GossipAction>, PublishError> {
        if let Body::Node(node) = &mut body {
            node.boot = self.sealer.boot();
        }
        if self.store.get(self.me, &body.key()).as_ref() == Some(&body) {
            return Ok(Vec::new());
        }
        self.write(now, Content::Live(body))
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
        if self.store.get(self.me, &key).is_none() {
            return Ok(Vec::new());
        }
        let actions = self.write(now, Content::Deleted(key))?;
        let tombstones = self.store.tombstone_count(self.me);
        let live = self.store.records_of(self.me).count() - tombstones;
        if tombstones >= MANY_TOMBSTONES.max(live) {
            self.end_tombstones(now);
        }
        Ok(actions)
    }

    /// Writes all live records again, so that a floor can soon replace the tombstones.
    pub fn end_tombstones(&mut self, now: Instant) {
        if self.store.tombstone_count(self.me) > 0 && !self.plan.floor_is_due() {
            let below = self.rewrite(now);
            self.plan.raise_floor(now + SETTLE, below);
        }
    }

    /// Declares that this node has published all its records. A record of an earlier start that was
    /// not published again is voided soon after one of that start is received; until then other
    /// nodes keep it.
    pub fn complete(&mut self, now: Instant) {
        self.plan.complete = true;
        self.end_remains(now);
    }

    fn end_remains(&mut self, now: Instant) {
        let below = Version {
            generation: self.generation,
            counter: 0,
        };
        let due = self.plan.complete && self.plan.remains && !self.plan.floor_is_due();
        if due && self.store.floor(self.me) < below {
            self.plan.remains = false;
            let settled = now + SETTLE + self.jittered(SETTLE);
            self.plan.raise_floor(settled, below);
        }
    }

    pub(super) fn write(
        &mut self,
        now: Instant,
        content: Content,
    ) -> Result<Vec<GossipAction>, PublishError> {
        let key = content.key();
        let record = Record {
            owner: self.me,
            version: Version {
                generation: self.generation,
                counter: self.counter,
            },
            content,
        };
        let signed = Signed::new(record, self.cluster, &self.key)?;
        let change = self.store.apply(signed, &self.roster)?;
        self.counter += 1;
        self.unsent.insert(key);
        self.refill();
        self.plan.sync_soon(now);
        let owner = self.me;
        let keys = change.keys.into_iter();
        Ok(keys
            .map(|key| GossipAction::RecordChanged { owner, key })
            .collect())
    }

    /// Writes every live record again, and returns a version that all of them reach.
    fn rewrite(&mut self, now: Instant) -> Version {
        let below = Version {
            generation: self.generation,
            counter: self.counter,
        };
        let live: Vec<_> = self
            .store
            .records_of(self.me)
            .map(|signed| signed.record().content)
            .filter(|content| content.body().is_some())
            .collect();
        for content in live {
            let written = self.write(now, content);
            debug_assert_eq!(written, Ok(Vec::new()), "the same content in a known key");
        }
        below
    }

    /// Queues own records for dissemination while there is room: the node record first, then
    /// endpoints.
    pub(super) fn refill(&mut self) {
        while let Some(key) = self.unsent.first().copied() {
            let signed = self.store.get_signed(self.me, &key);
            if signed.is_some_and(|signed| !self.membership.spread(signed)) {
                break;
            }
            self.unsent.pop_first();
        }
    }

    /// Handles a record of this node that another node sent. It is mostly one of an earlier start.
    /// A higher version than this start has written means that the stored generation was lost or
    /// that a second node has this key, so this node continues with a higher generation.
    pub(super) fn see_own(
        &mut self,
        now: Instant,
        signed: &Signed,
        actions: &mut Vec<GossipAction>,
    ) -> Taken {
        let version = signed.version();
        let next = Version {
            generation: self.generation,
            counter: self.counter,
        };
        let is_remains = version.generation < self.generation
            && version >= self.store.floor(self.me)
            && !self.plan.remains;
        let is_news = is_remains || version >= next;
        let key = self.key.verifying_key();
        if !is_news {
            return Taken::Nothing;
        }
        if !signed.verify(self.cluster, &key) {
            return Taken::Forged;
        }
        if !self.raises.try_acquire(now) {
            return Taken::Nothing;
        }
        self.plan.remains = true;
        if version >= next {
            let generation = Generation(version.generation.0 + 1);
            let first = Version {
                generation,
                counter: 0,
            };
            if first.is_absurd() {
                return Taken::Nothing;
            }
            self.generation = generation;
            self.counter = 0;
            self.rewrite(now);
            let effects = self.membership.renew(now, generation);
            self.settle(now, effects, actions);
            actions.push(GossipAction::GenerationRaised { generation });
        }
        self.end_remains(now);
        Taken::Nothing
    }
}
