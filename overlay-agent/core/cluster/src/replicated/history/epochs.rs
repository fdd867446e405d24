//! A manager's signed statement of the live epochs. Members relay it to a node that has missed a key
//! rotation and cannot reach a manager.

use overlay_primitives::time::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Signed, evidence::Statement};
use crate::{
    id::NodeId,
    replicated::{
        state::ClusterState,
        view::{ClusterView, EpochsView, ViewVersion},
    },
    rows::{RowKey, RowSubject, RowValue},
};

/// States which epochs were live, and which nodes were members, at one version of the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochStatement {
    version: ViewVersion,
    time: Timestamp,
    epochs: EpochsView,
    /// The SHA-256 hash of the members' sorted IDs.
    members: [u8; 32],
}

impl Statement for EpochStatement {
    const LABEL: &'static str = "overlay epochs 1";
}

impl EpochStatement {
    /// `epochs` must be the epochs of `log`.
    pub(super) fn new(log: &ClusterState, epochs: EpochsView) -> Self {
        Self {
            version: log.version(),
            time: log.time(),
            epochs,
            members: hash_members(log.peers().keys()),
        }
    }

    pub const fn epochs(&self) -> &EpochsView {
        &self.epochs
    }

    /// Whether these epochs may replace those of `view`.
    ///
    /// The members must be the same. Otherwise, the view may list a node that was evicted before
    /// these epochs were staged, and that node could obtain their secrets. The time ends the effect
    /// of a statement that reverted managers have lost.
    pub fn supersedes(&self, view: &ClusterView) -> bool {
        self.version.incarnation == view.version.incarnation
            && self.version > view.version
            && self.time >= view.time
            && self.members == hash_members(view.peers.keys())
    }
}

fn hash_members<'a>(members: impl Iterator<Item = &'a NodeId>) -> [u8; 32] {
    let mut hash = Sha256::new();
    for node in members {
        hash.update(node.as_bytes());
    }
    hash.finalize().into()
}

/// The row that accompanies a full view, and a delta that changes the epochs.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SignedEpochs {
    pub statement: Option<Signed<EpochStatement>>,
}

impl RowValue for SignedEpochs {
    const KIND: &'static str = "signed-epochs";
}

pub(super) fn signed_epochs_key() -> RowKey {
    RowKey::new::<SignedEpochs>(RowSubject::Cluster, "")
}

impl ClusterView {
    /// Returns the last statement of the epochs that a manager has sent to this node.
    pub fn signed_epochs(&self) -> Option<Signed<EpochStatement>> {
        let row: SignedEpochs = self.rows.get(&signed_epochs_key())?.fields.read();
        row.statement
    }
}
