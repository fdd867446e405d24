//! Tracks the members of the view that need special treatment, without scanning all members.

use std::collections::BTreeSet;

use ed25519_dalek::VerifyingKey;
use overlay_cluster::{id::NodeId, identity::Role, replicated::view::ViewPeer, rows};
use overlay_gossip::member_keys::MemberKeyLookup;
use overlay_primitives::shared_map::SharedMap;

/// The member list of a view. Gossip reads the members' keys from it.
pub type Members = SharedMap<NodeId, ViewPeer>;

impl MemberKeyLookup for Members {
    fn public_key(&self, node: NodeId) -> Option<&VerifyingKey> {
        Some(self.get(&node)?.key.verifying_key())
    }

    fn members(&self) -> impl Iterator<Item = NodeId> {
        self.keys().copied()
    }

    fn len(&self) -> usize {
        Self::len(self)
    }

    fn missing_from(&self, new: &Self) -> Vec<NodeId> {
        let removed = self.diff(new).filter(|it| it.new.is_none());
        removed.map(|it| *it.key).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct MemberSummary {
    members: Members,
    pub managers: BTreeSet<NodeId>,
    /// The members whose release cannot read rows.
    pub without_rows: BTreeSet<NodeId>,
}

impl MemberSummary {
    /// Updates the summary, and returns the members that were added, changed or removed.
    pub fn update(&mut self, members: &Members) -> Vec<NodeId> {
        let old = std::mem::replace(&mut self.members, members.clone());
        let mut changed = Vec::new();
        for member in old.diff(members) {
            let node = *member.key;
            self.managers.remove(&node);
            self.without_rows.remove(&node);
            if let Some(peer) = member.new {
                if peer.role == Role::Manager {
                    self.managers.insert(node);
                }
                if !rows::supported_by(&peer.contact.software) {
                    self.without_rows.insert(node);
                }
            }
            changed.push(node);
        }
        changed
    }
}
