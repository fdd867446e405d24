//! A manager's signed statement of the live epochs. Members relay it to a node that has missed a key
//! rotation and cannot reach a manager.

use overlay_primitives::time::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Signed, evidence::Statement};
use crate::{
    id::NodeId,
    key::schedule::EpochSecrets,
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
    /// The full hashes of the live epochs' secrets.
    hashes: Vec<[u8; 32]>,
    /// The SHA-256 hash of the members' sorted IDs.
    members: [u8; 32],
}

impl Statement for EpochStatement {
    const LABEL: &'static str = "overlay epochs 1";
}

/// Why a node cannot move to the later epoch that a member offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EpochStatementError {
    #[error(
        "no manager has signed that epoch, because an eviction is incomplete or a manager runs \
         release 0.5"
    )]
    Unsigned,
    #[error("no manager that this node knows has signed that epoch")]
    UnknownSigner,
    #[error("that epoch is from before this node's cluster state, or from a restored cluster")]
    OtherHistory,
    #[error("the member's list of nodes or its secret differs from what the manager has signed")]
    Mismatch,
    #[error("the members of that epoch include a node whose eviction this node has seen")]
    ListsEvictedNode,
    #[error("the members of that epoch do not include this node")]
    OmitsThisNode,
}

impl EpochStatement {
    pub(super) fn new(log: &ClusterState) -> Self {
        Self {
            version: log.version(),
            time: log.time(),
            epochs: log.epochs_view(),
            hashes: secret_hashes(log),
            members: hash_members(log.peers().keys()),
        }
    }

    pub const fn epochs(&self) -> &EpochsView {
        &self.epochs
    }

    pub fn hashes(&self) -> &[[u8; 32]] {
        &self.hashes
    }
}

impl Signed<EpochStatement> {
    /// Returns the statement if its epochs may replace those of `view`. `members` is the unverified
    /// list of the statement's members.
    ///
    /// Also returns `view` without the nodes that are no longer members. The caller must use the
    /// epochs only with that view, because those nodes could otherwise obtain the secrets.
    pub fn verify_against(
        &self,
        view: &ClusterView,
        members: &[NodeId],
    ) -> Result<(&EpochStatement, ClusterView), EpochStatementError> {
        let statement = self
            .verify_in_view(view)
            .ok_or(EpochStatementError::UnknownSigner)?;
        // The time ends the effect of a statement that reverted managers have lost.
        if statement.version.incarnation != view.version.incarnation
            || statement.version <= view.version
            || statement.time < view.time
        {
            return Err(EpochStatementError::OtherHistory);
        }
        if statement.members != hash_members(members.iter()) {
            return Err(EpochStatementError::Mismatch);
        }
        // The hash proves that the list is sorted.
        let is_member = |node: &NodeId| members.binary_search(node).is_ok();
        if !is_member(&view.node) {
            return Err(EpochStatementError::OmitsThisNode);
        }
        if !is_member(&self.signer) {
            return Err(EpochStatementError::UnknownSigner);
        }
        if view.evicted_nodes().any(|node| is_member(&node)) {
            return Err(EpochStatementError::ListsEvictedNode);
        }
        let mut remaining = view.clone();
        for node in view.peers.keys().filter(|node| !is_member(node)) {
            remaining.omit(node);
        }
        Ok((statement, remaining))
    }
}

pub(super) fn secret_hashes(log: &ClusterState) -> Vec<[u8; 32]> {
    let epochs = log.epochs();
    let secrets = epochs.names().filter_map(|name| epochs.secrets(name).ok());
    secrets.map(EpochSecrets::hash).collect()
}

fn hash_members<'a>(members: impl Iterator<Item = &'a NodeId>) -> [u8; 32] {
    let mut hash = Sha256::new();
    for node in members {
        hash.update(node.as_bytes());
    }
    hash.finalize().into()
}

/// The row that accompanies a full view, and a delta that changes the epochs or the members.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SignedEpochs {
    /// The full hashes of the live epochs' secrets. They are present even without a statement.
    pub hashes: Vec<[u8; 32]>,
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
        self.epochs_row().statement
    }

    /// Returns the last full hashes of the epochs' secrets that a manager has sent to this node.
    pub fn secret_hashes(&self) -> Vec<[u8; 32]> {
        self.epochs_row().hashes
    }

    fn epochs_row(&self) -> SignedEpochs {
        let row = self.rows.get(&signed_epochs_key());
        row.map(|it| it.fields.read()).unwrap_or_default()
    }
}
