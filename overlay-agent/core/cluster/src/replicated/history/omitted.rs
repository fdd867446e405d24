//! Sets aside the members that a relayed statement omits, until a manager updates the view.
//!
//! The view keeps its version, and a delta repeats only the members that have changed since that
//! version. A reverted manager may never have seen the removal, so the node must undo it itself.

use std::collections::btree_map::Entry;

use serde::{Deserialize, Serialize};

use super::evidence::{key_for, view_row};
use crate::{
    id::NodeId,
    replicated::view::{ClusterView, Leases, ViewDelta, ViewPeer},
    rows::{RowSubject, RowValue, log::for_subject},
};

/// The row that a node puts into its own view in place of an omitted member. Its name is the node ID.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Omitted {
    peer: Option<ViewPeer>,
    leases: Leases,
}

impl RowValue for Omitted {
    const KIND: &'static str = "omitted";
}

impl ClusterView {
    pub(super) fn omit(&mut self, node: &NodeId) {
        let row = view_row(&Omitted {
            peer: self.peers.remove(node),
            leases: self.leases.remove(node).unwrap_or_default(),
        });
        self.rows.insert(key_for::<Omitted>(node), row);
    }

    /// Extends a manager's delta, so that it also restores the omitted members that it leaves
    /// unchanged.
    pub(super) fn restore_omitted(&self, delta: &mut ViewDelta) {
        for (node, key, row) in self.rows_by_node::<Omitted>() {
            let Omitted { peer, leases } = row.fields.read();
            delta.rows.insert(key.clone(), None);
            delta.leases.entry(node).or_insert(leases);
            if let Entry::Vacant(entry) = delta.peers.entry(node) {
                entry.insert(peer);
                // A delta repeats all rows of a changed node.
                for (key, row) in for_subject(&self.rows, RowSubject::Node(node)) {
                    let change = delta.rows.entry(key.clone());
                    change.or_insert_with(|| Some(row.clone()));
                }
            }
        }
    }
}
