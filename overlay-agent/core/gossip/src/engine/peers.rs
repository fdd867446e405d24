//! Selects the peer for the next anti-entropy exchange.

use overlay_cluster::id::NodeId;
use rand::{RngExt as _, seq::IteratorRandom as _};

use super::Gossip;
use crate::member_keys::MemberKeyLookup;

/// On average, one in this many exchanges is with a manager. This prevents the cluster from
/// splitting into groups that never sync with each other.
const MANAGER_SYNC_RATIO: u32 = 8;
/// Replaces [`MANAGER_SYNC_RATIO`] while a manager's node record is missing. A manager whose view
/// lags rejects the catch-up of new members, which may then know only each other.
const UNKNOWN_MANAGER_SYNC_RATIO: u32 = 2;

impl<R: MemberKeyLookup> Gossip<R> {
    /// Picks a random member whose address is known, or a manager if no address is known yet. A sole
    /// manager then picks any member.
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
        let ratio = match manager.and_then(|it| self.store.node_record(it)) {
            Some(_) => MANAGER_SYNC_RATIO,
            None => UNKNOWN_MANAGER_SYNC_RATIO,
        };
        if manager.is_some() && self.rng.random_ratio(1, ratio) {
            return manager;
        }
        let store = &self.store;
        self.member_list
            .members()
            .filter(|node| *node != local_node && store.node_record(*node).is_some())
            .choose(&mut self.rng)
            .or(manager)
            .or_else(|| {
                let others = self.member_list.members().filter(|it| *it != local_node);
                others.choose(&mut self.rng)
            })
    }
}
