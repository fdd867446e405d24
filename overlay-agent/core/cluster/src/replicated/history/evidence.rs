//! The statements that a manager signs, so that a node can later prove what it has seen.
//!
//! The statements travel as rows that exist only in views, never in the log. A node therefore stores
//! them with its view, and releases 0.4 and 0.5 ignore them.

use data_encoding::BASE64_NOPAD;
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use overlay_primitives::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::Position;
use crate::{
    id::{ClusterId, NodeId},
    member::Role,
    replicated::{state::ClusterState, takeover, view::ClusterView},
    rows::{RowFields, RowKey, RowReaders, RowSubject, RowValue, log::Row},
};

/// A value that a manager signs with its node key.
pub trait Statement: Serialize {
    /// Separates these signatures from all others by the same key.
    const LABEL: &'static str;
}

/// States that the cluster state has reached the position.
impl Statement for Position {
    const LABEL: &'static str = "overlay position 1";
}

/// States that the node was evicted.
impl Statement for NodeId {
    const LABEL: &'static str = "overlay eviction 1";
}

/// A statement with a signature that has not been verified yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed<T> {
    pub(super) statement: T,
    pub(super) signer: NodeId,
    /// The Ed25519 signature in Base64.
    signature: String,
}

fn signed_bytes<T: Statement>(cluster: ClusterId, statement: &T) -> Vec<u8> {
    postcard::to_vec(&(T::LABEL, cluster, statement)).expect("a statement has an encoding")
}

impl<T: Statement> Signed<T> {
    pub fn new(cluster: ClusterId, statement: T, key: &SigningKey) -> Self {
        let signature = key.sign(&signed_bytes(cluster, &statement));
        Self {
            statement,
            signer: NodeId::of(&key.verifying_key()),
            signature: BASE64_NOPAD.encode(&signature.to_bytes()),
        }
    }

    /// Returns the statement if a node that is a manager in `log` has signed it. The CA's key would
    /// prove less, because a demoted manager still knows it.
    pub fn verify(&self, log: &ClusterState) -> Option<&T> {
        let signer = log.member_list().get(&self.signer);
        let key = signer.filter(|it| it.is_manager())?.key.verifying_key();
        self.verify_with_key(log.id(), key)
    }

    /// Returns the statement if a node that is a manager in `view` has signed it.
    pub fn verify_in_view(&self, view: &ClusterView) -> Option<&T> {
        let signer = view.peers.get(&self.signer);
        let signer = signer.filter(|it| it.role == Role::Manager)?;
        self.verify_with_key(view.cluster, signer.key.verifying_key())
    }

    fn verify_with_key(&self, cluster: ClusterId, key: &VerifyingKey) -> Option<&T> {
        let signature = BASE64_NOPAD.decode(self.signature.as_bytes()).ok()?;
        let signature = Signature::from_slice(&signature).ok()?;
        let verified = key.verify_strict(&signed_bytes(cluster, &self.statement), &signature);
        verified.is_ok().then_some(&self.statement)
    }
}

impl Signed<NodeId> {
    /// Returns the evicted node if `log` still lists it, and the signature is valid. The signer may
    /// be unknown after a [takeover](takeover::may_have_lost_eviction).
    pub fn lost_by(&self, log: &ClusterState, now: Timestamp) -> Option<NodeId> {
        let node = self.statement;
        log.member_list().get(&node)?;
        let is_credible =
            takeover::may_have_lost_eviction(log, &node, now) || self.verify(log).is_some();
        is_credible.then_some(node)
    }
}

/// A node's proof of a state that the managers may have lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Evidence {
    Position(Signed<Position>),
    /// At most [`Self::MAX_EVICTIONS`] eviction notices.
    Evictions(Vec<Signed<NodeId>>),
}

impl Evidence {
    pub const MAX_EVICTIONS: usize = 64;
    /// Maximum encoded length in bytes. An eviction notice has 119 bytes.
    pub const MAX_LEN: usize = 120 * Self::MAX_EVICTIONS;
}

/// The row that accompanies every view update.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Receipt {
    /// The position to which the update leads.
    pub position: Option<Signed<Position>>,
    /// The position of the manager's state at the version that the node already had.
    pub base: Option<Position>,
    /// Whether the manager knows that its state is outdated.
    pub outdated: bool,
}

impl RowValue for Receipt {
    const KIND: &'static str = "receipt";
}

/// The row that proves an eviction. Its name is the node ID. A node never deletes this row.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EvictionNotice {
    pub node: Option<Signed<NodeId>>,
}

impl RowValue for EvictionNotice {
    const KIND: &'static str = "eviction-notice";
}

pub(super) fn receipt_key() -> RowKey {
    RowKey::new::<Receipt>(RowSubject::Cluster, "")
}

/// Returns the key of a row about `node` that outlives the node's membership.
pub(super) fn key_for<T: RowValue>(node: &NodeId) -> RowKey {
    RowKey::new::<T>(RowSubject::Cluster, &node.to_string())
}

/// Builds a row that is not in the log, and therefore has no version.
pub(super) fn view_row(value: &impl RowValue) -> Row {
    Row {
        version: 0,
        readers: RowReaders::Nodes,
        fields: RowFields::from_value(value),
    }
}
