//! The view of the managers' log that the rotation of one node needs.

use std::collections::BTreeMap;

use overlay_ebpf::abi::PeerIndex;

use crate::{
    cluster::id::{EpochName, NodeId},
    key::epochs::RotationPhase,
};

/// How an epoch is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EpochRole {
    /// Traffic leaves the epoch as soon as a peer is ready in the active one. No SA is made in it,
    /// because its secrets are dropped.
    Retiring,
    /// SAs are made for the epoch. It carries traffic only to a peer that has no other SA.
    Staged,
    /// The epoch carries the traffic.
    Active,
}

/// A node of the roster that shares an encrypted network with this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RotationMember {
    pub node: NodeId,
}

/// The log at one revision. An epoch that is missing here has retired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogView {
    /// Grows with every view. A view that is older than the last one is ignored.
    pub revision: u64,
    /// The epochs that are not retired, at most [`Self::MAX_EPOCHS`].
    pub epochs: BTreeMap<EpochName, EpochRole>,
    /// Whether this node is in the roster.
    pub is_member: bool,
    pub peers: BTreeMap<PeerIndex, RotationMember>,
}

impl LogView {
    /// Most epochs at one time: the retiring, the active and the staged one.
    pub const MAX_EPOCHS: usize = 3;

    /// The role of each epoch while the rotation is in `phase`.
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
