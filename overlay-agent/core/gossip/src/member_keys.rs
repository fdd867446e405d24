//! Gossip's read-only view of the member list, which comes from the Raft log.

use std::{collections::BTreeMap, sync::Arc};

use ed25519_dalek::VerifyingKey;
use overlay_cluster::{id::NodeId, replicated::view::ViewPeer};
use overlay_primitives::shared_map::SharedMap;

/// Provides the cluster's members and their public keys. Gossip cannot modify them, because
/// membership is decided in the Raft log.
pub trait MemberKeyLookup {
    /// Returns the public key of `node`, or `None` if it is not a member.
    fn public_key(&self, node: NodeId) -> Option<&VerifyingKey>;

    fn members(&self) -> impl Iterator<Item = NodeId>;

    fn len(&self) -> usize {
        self.members().count()
    }

    fn is_empty(&self) -> bool {
        self.members().next().is_none()
    }

    /// Returns the members of this list that are not in `new`.
    fn missing_from(&self, new: &Self) -> Vec<NodeId> {
        let members = self.members();
        members.filter(|it| new.public_key(*it).is_none()).collect()
    }
}

impl MemberKeyLookup for BTreeMap<NodeId, VerifyingKey> {
    fn public_key(&self, node: NodeId) -> Option<&VerifyingKey> {
        self.get(&node)
    }

    fn members(&self) -> impl Iterator<Item = NodeId> {
        self.keys().copied()
    }

    fn len(&self) -> usize {
        Self::len(self)
    }
}

impl MemberKeyLookup for SharedMap<NodeId, ViewPeer> {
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

impl<R: MemberKeyLookup> MemberKeyLookup for Arc<R> {
    fn public_key(&self, node: NodeId) -> Option<&VerifyingKey> {
        R::public_key(self, node)
    }

    fn members(&self) -> impl Iterator<Item = NodeId> {
        R::members(self)
    }

    fn len(&self) -> usize {
        R::len(self)
    }
}
