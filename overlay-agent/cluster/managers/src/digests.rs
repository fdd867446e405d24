//! Stores the key rotation digests (progress reports) that nodes send. Each manager keeps the
//! digests that it receives and forwards them to the leader.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{id::NodeId, replicated::state::ClusterState};
use overlay_control::raft::{MAX_DIGESTS, ReportedDigest};
use overlay_ebpf::abi::PeerIndex;
use overlay_key_rotation::RotationDigest;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The latest key rotation digest of each node.
#[derive(Debug, Default)]
pub struct DigestStore {
    state: Mutex<DigestState>,
    /// Notified when a new digest has been recorded.
    pub received: Notify,
    /// Notified when there are digests to forward to the leader.
    pub forward_needed: Notify,
}

#[derive(Debug, Default)]
struct DigestState {
    by_index: BTreeMap<PeerIndex, RotationDigest>,
    /// The nodes that report directly to this manager.
    direct: BTreeMap<NodeId, PeerIndex>,
    /// The nodes in `direct` whose latest digest has not been forwarded to the leader.
    unforwarded: BTreeSet<NodeId>,
}

impl DigestStore {
    /// Records a node's digest. `direct` is `true` if the node reported to this manager, and
    /// `false` if another manager forwarded the digest. Outdated digests and digests of non-members
    /// are ignored.
    pub fn record(&self, log: &ClusterState, node: NodeId, digest: RotationDigest, direct: bool) {
        let Ok(member) = log.member_list().present_member(&node) else {
            return;
        };
        let index = member.index;
        let mut state = self.state.lock();
        let order = |digest: &RotationDigest| (digest.generation, digest.sequence);
        let newer = state
            .by_index
            .get(&index)
            .is_none_or(|last| order(last) < order(&digest));
        if !newer {
            return;
        }
        state.by_index.insert(index, digest);
        if direct {
            state.direct.insert(node, index);
            state.unforwarded.insert(node);
            self.forward_needed.notify_one();
        } else {
            // The node has switched to reporting to another manager.
            state.direct.remove(&node);
            state.unforwarded.remove(&node);
        }
        drop(state);
        self.received.notify_one();
    }

    /// Queues all directly reported digests for forwarding again. Call this when the leader
    /// changes.
    pub fn requeue_all(&self) {
        let mut state = self.state.lock();
        state.unforwarded = state.direct.keys().copied().collect();
        self.forward_needed.notify_one();
    }

    /// Removes up to [`MAX_DIGESTS`] digests from the forwarding queue and returns them.
    pub fn take_unforwarded(&self) -> Vec<ReportedDigest> {
        let mut state = self.state.lock();
        let nodes: Vec<NodeId> = state
            .unforwarded
            .iter()
            .take(MAX_DIGESTS)
            .copied()
            .collect();
        let mut batch = Vec::with_capacity(nodes.len());
        for node in nodes {
            state.unforwarded.remove(&node);
            let digest = state
                .direct
                .get(&node)
                .and_then(|index| state.by_index.get(index));
            batch.extend(
                digest
                    .cloned()
                    .map(|digest| ReportedDigest { node, digest }),
            );
        }
        batch
    }

    /// Queues digests again after forwarding them to the leader failed.
    pub fn requeue(&self, digests: &[ReportedDigest]) {
        let mut state = self.state.lock();
        for ReportedDigest { node, .. } in digests {
            if state.direct.contains_key(node) {
                state.unforwarded.insert(*node);
            }
        }
    }

    /// Discards the digests of nodes that are not members, then calls `read` with the remaining
    /// ones.
    pub fn with_digests<T>(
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
        let mut state = self.state.lock();
        state.by_index.retain(|index, _| present.contains(index));
        state.direct.retain(|_, index| present.contains(index));
        let state = &mut *state;
        state
            .unforwarded
            .retain(|node| state.direct.contains_key(node));
        read(&state.by_index)
    }
}
