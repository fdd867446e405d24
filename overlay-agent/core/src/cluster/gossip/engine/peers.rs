//! The choice of a peer for anti-entropy.

use rand::{RngExt as _, seq::IteratorRandom as _};

use super::Gossip;
use crate::cluster::{gossip::member_keys::MemberKeyLookup, id::NodeId};

/// One in this many exchanges is with a manager, so that no two halves of a cluster stay separated.
const MANAGER_SYNC_RATIO: u32 = 8;

impl<R: MemberKeyLookup> Gossip<R> {
    /// Chooses any member whose address is known, even one that is considered down, because that
    /// reunites a partitioned cluster. It chooses a manager while no other address is known.
    pub(super) fn choose_sync_peer(&mut self) -> Option<NodeId> {
        let local_node = self.local_node;
        let manager = self
            .managers
            .iter()
            .copied()
            .filter(|node| *node != local_node && self.member_list.public_key(*node).is_some())
            .choose(&mut self.rng);
        if manager.is_some() && self.rng.random_ratio(1, MANAGER_SYNC_RATIO) {
            return manager;
        }
        let store = &self.store;
        self.member_list
            .members()
            .filter(|node| *node != local_node && store.node_record(*node).is_some())
            .choose(&mut self.rng)
            .or(manager)
    }
}
