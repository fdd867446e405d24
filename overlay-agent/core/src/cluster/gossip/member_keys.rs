//! Which nodes belong to the cluster, according to the managers' log.

use std::{collections::BTreeMap, sync::Arc};

use ed25519_dalek::VerifyingKey;

use crate::cluster::id::NodeId;

/// The members and their keys. Gossip only reads them, because the managers' log decides who is a
/// member.
pub trait MemberKeyLookup {
    /// The public key of a member; `None` for every other node.
    fn public_key(&self, node: NodeId) -> Option<&VerifyingKey>;

    fn members(&self) -> impl Iterator<Item = NodeId>;

    fn len(&self) -> usize {
        self.members().count()
    }

    fn is_empty(&self) -> bool {
        self.members().next().is_none()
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
