//! The subset of the cluster state that a node's key rotation needs.

use std::collections::BTreeMap;

use overlay_cluster::{
    id::{EpochName, NodeId},
    key::epochs::RotationPhase,
};
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::shared_map::SharedMap;

/// The role of a live epoch in the key rotation. Variants are ordered by increasing preference for
/// transmitting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EpochRole {
    /// The previous epoch. Traffic to a peer moves off it as soon as that peer is ready in the
    /// active epoch. Its secrets have been dropped, so no new SAs can be created.
    Retiring,
    /// The next epoch, whose SAs are being installed. It carries traffic only to a peer for which
    /// the active epoch has no SA.
    Staged,
    /// The current epoch, which normally carries all traffic.
    Active,
}

/// A member that shares an encrypted network with this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RotationMember {
    pub node: NodeId,
}

/// The epochs and peers at one revision of the cluster state. An earlier epoch that is not listed
/// has retired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogView {
    /// A counter that increases with every view. A view is ignored unless its revision is higher
    /// than that of the previous view.
    pub revision: u64,
    /// The live epochs and their roles, with at most [`Self::MAX_EPOCHS`] entries.
    pub epochs: BTreeMap<EpochName, EpochRole>,
    /// Whether this node is still in the member list.
    pub is_member: bool,
    pub peers: SharedMap<PeerIndex, RotationMember>,
}

impl LogView {
    /// Maximum number of simultaneously live epochs: one retiring, one active and one staged.
    pub const MAX_EPOCHS: usize = 3;

    /// Returns the role of each live epoch, given the current epoch and the rotation phase.
    pub fn roles(current: EpochName, phase: RotationPhase) -> BTreeMap<EpochName, EpochRole> {
        let other = match phase {
            RotationPhase::Stable => None,
            RotationPhase::Staging { next, .. } => Some((next, EpochRole::Staged)),
            RotationPhase::Activated { retiring, .. } => Some((retiring, EpochRole::Retiring)),
        };
        [(current, EpochRole::Active)]
            .into_iter()
            .chain(other)
            .collect()
    }
}
