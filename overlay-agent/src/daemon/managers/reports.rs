//! The digests that nodes report. Every manager keeps those that it gets and passes them on to the
//! leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use overlay_core::{
    cluster::id::NodeId,
    control::raft::{MAX_DIGESTS, ReportedDigest},
    key::rotation::RotationDigest,
    replicated::state::ClusterState,
};
use overlay_ebpf::abi::PeerIndex;
use tokio::sync::Notify;

/// The last digest of each node.
#[derive(Debug, Default)]
pub struct Reports {
    known: Mutex<Known>,
    /// Notified when a new digest has come.
    pub heard: Notify,
    /// Notified when a new digest must be passed on.
    pub fresh: Notify,
}

#[derive(Debug, Default)]
struct Known {
    by_index: BTreeMap<PeerIndex, RotationDigest>,
    /// The nodes that reported to this manager itself.
    direct: BTreeMap<NodeId, PeerIndex>,
    /// Those of the nodes in `direct` whose digest the leader does not have.
    fresh: BTreeSet<NodeId>,
}

impl Reports {
    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the digest of a node, which reported it to this manager or, if `direct` is false, to
    /// another. Digests of nodes that are not members are ignored, and so are old ones.
    pub fn take(&self, log: &ClusterState, node: NodeId, digest: RotationDigest, direct: bool) {
        let Ok(member) = log.member_list().present_member(&node) else {
            return;
        };
        let index = member.index;
        let mut known = self.lock();
        let order = |digest: &RotationDigest| (digest.generation, digest.sequence);
        let newer = known
            .by_index
            .get(&index)
            .is_none_or(|last| order(last) < order(&digest));
        if !newer {
            return;
        }
        known.by_index.insert(index, digest);
        if direct {
            known.direct.insert(node, index);
            known.fresh.insert(node);
            self.fresh.notify_one();
        } else {
            // The node reports to another manager now.
            known.direct.remove(&node);
            known.fresh.remove(&node);
        }
        drop(known);
        self.heard.notify_one();
    }

    /// Marks all digests as new to the leader, because another manager leads now.
    pub fn all_fresh(&self) {
        let mut known = self.lock();
        known.fresh = known.direct.keys().copied().collect();
        self.fresh.notify_one();
    }

    /// Takes some of the digests that must be passed on.
    pub fn take_fresh(&self) -> Vec<ReportedDigest> {
        let mut known = self.lock();
        let nodes: Vec<NodeId> = known.fresh.iter().take(MAX_DIGESTS).copied().collect();
        let mut taken = Vec::with_capacity(nodes.len());
        for node in nodes {
            known.fresh.remove(&node);
            let digest = known
                .direct
                .get(&node)
                .and_then(|index| known.by_index.get(index));
            taken.extend(
                digest
                    .cloned()
                    .map(|digest| ReportedDigest { node, digest }),
            );
        }
        taken
    }

    /// Marks digests that did not reach the leader as new again.
    pub fn put_back(&self, digests: &[ReportedDigest]) {
        let mut known = self.lock();
        for ReportedDigest { node, .. } in digests {
            if known.direct.contains_key(node) {
                known.fresh.insert(*node);
            }
        }
    }

    /// Passes the digests of all members to `read`, and forgets those of other nodes.
    pub fn with<T>(
        &self,
        log: &ClusterState,
        read: impl FnOnce(&BTreeMap<PeerIndex, RotationDigest>) -> T,
    ) -> T {
        let present: BTreeSet<PeerIndex> = log
            .member_list()
            .iter()
            .filter(|(_, member)| member.is_present())
            .map(|(_, member)| member.index)
            .collect();
        let mut known = self.lock();
        known.by_index.retain(|index, _| present.contains(index));
        known.direct.retain(|_, index| present.contains(index));
        let known = &mut *known;
        known.fresh.retain(|node| known.direct.contains_key(node));
        read(&known.by_index)
    }
}
