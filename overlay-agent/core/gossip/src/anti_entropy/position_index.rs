//! Looks up the records of a store by sync position, the order in which anti-entropy lists them.

use std::collections::BTreeMap;

use overlay_cluster::id::NodeId;

use crate::{record::StoredRecord, store::RecordStore};

/// Caches each owner's records, sorted by sync position, while one message is processed. A message
/// may refer to an owner many times, and the cache ensures that the owner's records are sorted only
/// once.
pub struct PositionIndex<'a> {
    store: &'a RecordStore,
    owners: BTreeMap<NodeId, Vec<StoredRecord<'a>>>,
}

impl<'a> PositionIndex<'a> {
    pub const fn new(store: &'a RecordStore) -> Self {
        Self {
            store,
            owners: BTreeMap::new(),
        }
    }

    /// Returns the owner's records whose sync position is `from` or higher, in ascending order.
    pub fn records_from(&mut self, owner: NodeId, from: u64) -> &[StoredRecord<'a>] {
        let list = self
            .owners
            .entry(owner)
            .or_insert_with(|| self.store.records_by_position(owner));
        &list[list.partition_point(|listed| listed.position() < from)..]
    }

    /// Returns the owner's record at exactly this sync position.
    pub fn get(&mut self, owner: NodeId, position: u64) -> Option<StoredRecord<'a>> {
        let first = self.records_from(owner, position).first()?;
        (first.position() == position).then_some(*first)
    }
}
