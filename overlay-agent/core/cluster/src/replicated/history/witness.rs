//! A node's checks of a view update: the update must extend the node's history or come from a
//! restore, and it never brings back an evicted node.

use serde::{Deserialize, Serialize};

use super::{
    Position, Signed,
    evidence::{EvictionNotice, Receipt, key_for, receipt_key, view_row},
};
use crate::{
    id::NodeId,
    member::Role,
    replicated::view::{ClusterView, ViewUpdate, ViewUpdateError},
    rows::{RowKey, RowSubject, RowValue, log::Row},
};

/// The first release whose managers send receipts.
const RECEIPT_RELEASE: (u32, u32) = (0, 6);

/// The row that a node puts into its own view in place of an evicted node that the managers list as
/// a member. Its name is the node ID.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Excluded {
    name: String,
}

impl RowValue for Excluded {
    const KIND: &'static str = "excluded";
}

impl ClusterView {
    /// Applies an update from a manager. A rejected update changes nothing.
    pub fn accept(&mut self, mut update: ViewUpdate) -> Result<(), ViewUpdateError> {
        self.check_history(&update)?;
        let previous = self.signed_position();
        let mut changed = Vec::new();
        match &mut update {
            ViewUpdate::Full(view) => {
                view.inherit_irreversible(self);
                view.inherit_positions(self);
            }
            ViewUpdate::Delta(delta) => {
                self.restore_omitted(delta);
                changed.extend(delta.peers.keys().copied());
            }
        }
        self.apply(update)?;
        if let Some(previous) = previous {
            self.retain_position(previous);
        }
        for node in &changed {
            if self.rows.contains_key(&key_for::<EvictionNotice>(node)) {
                self.exclude(node);
            }
        }
        for (node, _) in self.excluded_nodes().collect::<Vec<_>>() {
            self.leases.remove(&node);
        }
        Ok(())
    }

    /// Checks that `update` comes from a state that has passed this view's position, or from a
    /// restore. An update from a manager of release 0.5 has no receipt. It passes until this node has
    /// seen that all managers were upgraded.
    pub fn check_history(&self, update: &ViewUpdate) -> Result<(), ViewUpdateError> {
        let key = receipt_key();
        let (offered, row) = match update {
            ViewUpdate::Full(view) => (view.version, view.rows.get(&key)),
            ViewUpdate::Delta(delta) => (delta.to, delta.rows.get(&key).and_then(Option::as_ref)),
        };
        let known = self.version;
        let row = match row {
            _ if offered.incarnation > known.incarnation => return Ok(()),
            Some(row) => row,
            None if self.expects_receipts() => return Err(ViewUpdateError::Forked),
            None => return Ok(()),
        };
        let receipt: Receipt = row.fields.read();
        match receipt.base {
            Some(base) if base.version != known => Err(ViewUpdateError::Gap {
                from: base.version,
                known,
            }),
            Some(base) if base.conflicts_with(&self.position()) => Err(ViewUpdateError::Forked),
            Some(_) => Ok(()),
            // The request was sent before this node learned of a restore.
            None if offered >= known => Err(ViewUpdateError::Gap {
                from: offered,
                known,
            }),
            None if receipt.outdated => Err(ViewUpdateError::Forked),
            None => Err(ViewUpdateError::Stale { offered, known }),
        }
    }

    fn expects_receipts(&self) -> bool {
        let mut managers = self.peers.values().filter(|it| it.role == Role::Manager);
        self.rows.contains_key(&receipt_key())
            && managers.all(|it| it.contact.software.release() >= Some(RECEIPT_RELEASE))
    }

    fn position(&self) -> Position {
        let signed = self.signed_position().map(|it| it.statement);
        let current = signed.filter(|it| it.version == self.version);
        Position {
            version: self.version,
            branch: current.and_then(|it| it.branch),
            time: Some(self.time),
        }
    }

    /// Returns the newest position that a manager has signed for this node.
    pub fn signed_position(&self) -> Option<Signed<Position>> {
        let receipt: Receipt = self.rows.get(&receipt_key())?.fields.read();
        receipt.position
    }

    /// Takes over the changes that no restore may undo: the encryption of networks, and the evictions
    /// that the view `previous` has seen. Every view that replaces another one must do this.
    pub fn inherit_irreversible(&mut self, previous: &Self) {
        let is_restored = self.version.incarnation != previous.version.incarnation;
        self.inherit(previous, is_restored);
    }

    /// Like [`Self::inherit_irreversible`], for the view of a recovered state. That view can still have
    /// the incarnation of `previous`, because a restore starts the next incarnation later.
    pub(crate) fn inherit_after_recovery(&mut self, previous: &Self) {
        self.inherit(previous, true);
    }

    fn inherit(&mut self, previous: &Self, is_restored: bool) {
        self.inherit_encryption(previous, is_restored);
        for (node, key, row) in previous.rows_by_node::<EvictionNotice>() {
            // An old copy of the state is more likely to know the signer of the earlier notice.
            self.rows.insert(key.clone(), row.clone());
            if self.peers.contains_key(&node) {
                self.exclude(&node);
            }
        }
    }

    /// Removes an evicted node that the managers have just listed, or records that they have removed
    /// it themselves.
    fn exclude(&mut self, node: &NodeId) {
        let name = self.peers.remove(node).map(|peer| peer.name.to_string());
        let row = name.map(|name| view_row(&Excluded { name }));
        self.rows.set(key_for::<Excluded>(node), row);
        self.leases.remove(node);
    }

    /// Returns the nodes whose eviction this node has seen.
    pub fn evicted_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.rows_by_node::<EvictionNotice>().map(|it| it.0)
    }

    /// Returns the evicted nodes that the managers list as members, each with its name.
    pub fn excluded_nodes(&self) -> impl Iterator<Item = (NodeId, String)> {
        let rows = self.rows_by_node::<Excluded>();
        rows.map(|(node, _, row)| (node, row.fields.read::<Excluded>().name))
    }

    pub fn eviction_notice(&self, node: &NodeId) -> Option<Signed<NodeId>> {
        let row = self.rows.get(&key_for::<EvictionNotice>(node))?;
        row.fields.read::<EvictionNotice>().node
    }

    pub(super) fn rows_by_node<T: RowValue>(
        &self,
    ) -> impl Iterator<Item = (NodeId, &RowKey, &Row)> {
        let rows = self.rows.range(RowKey::new::<T>(RowSubject::Cluster, "")..);
        rows.take_while(|(key, _)| key.of == RowSubject::Cluster && key.kind == T::KIND)
            .filter_map(|(key, row)| Some((key.name.parse().ok()?, key, row)))
    }
}
