//! The choice of a peer for anti-entropy.

use rand::{RngExt as _, seq::IteratorRandom as _};

use super::Gossip;
use crate::cluster::{gossip::member_keys::MemberKeyLookup, id::NodeId};

/// One in this many exchanges is with a manager, so that no two halves of a cluster stay separated.
const TO_MANAGERS: u32 = 8;

impl<R: MemberKeyLookup> Gossip<R> {
    /// Chooses any member whose address is known, even one that is considered down, because that
    /// reunites a partitioned cluster. It chooses a manager while no other address is known.
    pub(super) fn choose_partner(&mut self) -> Option<NodeId> {
        let me = self.me;
        let manager = self
            .managers
            .iter()
            .copied()
            .filter(|node| *node != me && self.roster.public_key(*node).is_some())
            .choose(&mut self.rng);
        if manager.is_some() && self.rng.random_ratio(1, TO_MANAGERS) {
            return manager;
        }
        let store = &self.store;
        self.roster
            .members()
            .filter(|node| *node != me && store.node_record(*node).is_some())
            .choose(&mut self.rng)
            .or(manager)
    }
}
