//! Tracks the members of the view that need special treatment, without scanning all members.

use std::collections::BTreeSet;

use overlay_cluster::{id::NodeId, identity::Role, replicated::view::ViewPeer};

use overlay_primitives::shared_map::SharedMap;

/// The member list of a view. Gossip reads the members' keys from it.
pub type Members = SharedMap<NodeId, ViewPeer>;

#[derive(Debug, Default)]
pub(super) struct MemberSummary {
    members: Members,
    pub managers: BTreeSet<NodeId>,
}

impl MemberSummary {
    /// Updates the summary, and returns the members that were added, changed or removed.
    pub fn update(&mut self, members: &Members) -> Vec<NodeId> {
        let old = std::mem::replace(&mut self.members, members.clone());
        let mut changed = Vec::new();
        for member in old.diff(members) {
            let node = *member.key;
            self.managers.remove(&node);
            if member.new.is_some_and(|peer| peer.role == Role::Manager) {
                self.managers.insert(node);
            }
            changed.push(node);
        }
        changed
    }
}
