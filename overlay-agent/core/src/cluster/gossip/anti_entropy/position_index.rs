//! Records of a store in the order in which anti-entropy lists them.

use std::collections::BTreeMap;

use crate::cluster::{
    gossip::{
        record::SignedRecord,
        store::{PositionedRecord, RecordStore},
    },
    id::NodeId,
};

/// The records of the owners in one message. A message may name an owner often, and the owner is sorted once.
pub struct PositionIndex<'a> {
    store: &'a RecordStore,
    owners: BTreeMap<NodeId, Vec<PositionedRecord<'a>>>,
}

impl<'a> PositionIndex<'a> {
    pub const fn new(store: &'a RecordStore) -> Self {
        Self {
            store,
            owners: BTreeMap::new(),
        }
    }

    /// An owner's records at a place or after, in the order of places.
    pub fn records_from(&mut self, owner: NodeId, from: u64) -> &[PositionedRecord<'a>] {
        let list = self
            .owners
            .entry(owner)
            .or_insert_with(|| self.store.records_by_position(owner));
        &list[list.partition_point(|listed| listed.position < from)..]
    }

    /// An owner's record at a place.
    pub fn get(&mut self, owner: NodeId, position: u64) -> Option<&'a SignedRecord> {
        let first = self.records_from(owner, position).first()?;
        (first.position == position).then_some(first.signed)
    }
}
