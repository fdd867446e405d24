//! Selects the peer for the next anti-entropy exchange.

use overlay_cluster::id::NodeId;
use rand::{RngExt as _, seq::IteratorRandom as _};

use super::Gossip;
use crate::member_keys::MemberKeyLookup;

/// On average, one in this many exchanges is with a manager. This prevents the cluster from
/// splitting into groups that never sync with each other.
const MANAGER_SYNC_RATIO: u32 = 8;

impl<R: MemberKeyLookup> Gossip<R> {
    /// Picks a random member whose address is known, or a manager if no address is known yet.
    ///
    /// Members that are considered down are included, because syncing with them heals a partition.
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
