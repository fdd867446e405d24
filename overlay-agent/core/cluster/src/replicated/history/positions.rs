//! Retains the last position that each manager has signed for a node.
//!
//! Reverted managers cannot verify the signature of a manager that was promoted after their
//! snapshot. A node learns of such a promotion from a manager that it already knows, so the last
//! position from that manager proves the revert.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::{
    Position, Signed,
    evidence::{key_for, view_row},
};
use crate::{replicated::view::ClusterView, rows::RowValue};

/// Maximum number of managers whose positions a node retains. The oldest position is dropped first.
const MAX_SIGNERS: usize = 32;

/// The row that a node puts into its own view when it stops receiving updates from a manager. The
/// row's name is the manager's node ID.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct LastPosition {
    position: Option<Signed<Position>>,
}

impl RowValue for LastPosition {
    const KIND: &'static str = "last-position";
}

impl ClusterView {
    /// Returns the last position from each manager, the newest first.
    pub fn signed_positions(&self) -> Vec<Signed<Position>> {
        let newest = self.signed_position();
        let signer = newest.as_ref().map(|it| it.signer);
        let mut earlier = self.retained_positions();
        earlier.retain(|it| Some(it.signer) != signer);
        newest.into_iter().chain(earlier).collect()
    }

    fn retained_positions(&self) -> Vec<Signed<Position>> {
        let rows = self.rows_by_node::<LastPosition>();
        let positions = rows.filter_map(|(_, _, row)| row.fields.read::<LastPosition>().position);
        let mut positions = Vec::from_iter(positions);
        positions.sort_by_key(|it| Reverse(it.statement.version));
        positions
    }

    /// Takes over the retained positions of `previous`, whose history this view must continue.
    pub(super) fn inherit_positions(&mut self, previous: &Self) {
        for (_, key, row) in previous.rows_by_node::<LastPosition>() {
            self.rows.insert(key.clone(), row.clone());
        }
    }

    /// Retains the position from before an update, unless the same manager has signed the update.
    pub(super) fn retain_position(&mut self, previous: Signed<Position>) {
        if self.signed_position().map(|it| it.signer) == Some(previous.signer) {
            return;
        }
        let key = key_for::<LastPosition>(&previous.signer);
        let position = Some(previous);
        self.rows.insert(key, view_row(&LastPosition { position }));
        if let Some(oldest) = self.retained_positions().get(MAX_SIGNERS) {
            self.rows.remove(&key_for::<LastPosition>(&oldest.signer));
        }
    }
}
