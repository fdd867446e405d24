//! Adds a receipt, eviction notices and the signed epochs to the view updates that a manager sends.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
};

use ed25519_dalek::SigningKey;
use overlay_primitives::shared_map::SharedMap;

use super::{
    BranchId, EpochStatement, Position, Signed,
    epochs::{SignedEpochs, secret_hashes, signed_epochs_key},
    evidence::{EvictionNotice, Receipt, key_for, receipt_key, view_row},
};
use crate::{
    id::NodeId,
    member_list::EvictedNode,
    replicated::{
        state::ClusterState,
        view::{ViewUpdate, ViewVersion},
    },
    rows::{RowKey, log::Row},
};

/// Number of most recent evictions whose notices a full view contains.
const NOTICES_PER_FULL_VIEW: usize = 1024;

/// Signs for one manager. All nodes share each signature, so the cost does not grow with their number.
pub struct ViewSigner {
    key: SigningKey,
    position: Option<Signed<Position>>,
    /// The branches at `position`.
    branches: VecDeque<(u64, BranchId)>,
    /// The signed epochs at `position`, once an update has needed them.
    epochs: Option<Row>,
    /// The last receipt at `position`, with its fields `base` and `outdated`. All nodes with a current
    /// view get the same one.
    receipt: Option<((Option<Position>, bool), Row)>,
    /// The list from which `notices` was built.
    evicted: SharedMap<NodeId, EvictedNode>,
    notices: BTreeMap<NodeId, (RowKey, Row)>,
}

impl ViewSigner {
    /// `key` is the manager's node key.
    pub fn new(key: SigningKey) -> Self {
        Self {
            key,
            position: None,
            branches: VecDeque::new(),
            epochs: None,
            receipt: None,
            evicted: SharedMap::new(),
            notices: BTreeMap::new(),
        }
    }

    /// Completes `update`, which must be the result of `log.view_update(node, have)`.
    pub fn sign(
        &mut self,
        log: &ClusterState,
        node: &NodeId,
        have: Option<ViewVersion>,
        update: &mut ViewUpdate,
    ) {
        if !log.peers().contains_key(node) {
            return;
        }
        self.update_position(log);
        self.update_notices(log);
        let receipt = self.receipt_row(log, have);
        match update {
            ViewUpdate::Full(view) => {
                view.rows.insert(receipt_key(), receipt);
                view.rows.insert(signed_epochs_key(), self.epochs_row(log));
                view.rows.extend(self.notices.values().cloned());
            }
            ViewUpdate::Delta(delta) => {
                delta.rows.insert(receipt_key(), Some(receipt));
                // A node relays the statement together with the members in its view.
                if delta.epochs.is_some() || !delta.peers.is_empty() {
                    let epochs = self.epochs_row(log);
                    delta.rows.insert(signed_epochs_key(), Some(epochs));
                }
                for changed in delta.peers.keys() {
                    if self.evicted.contains_key(changed) {
                        let (key, row) = self.notice(log, changed);
                        delta.rows.insert(key, Some(row));
                    }
                }
            }
        }
    }

    fn update_position(&mut self, log: &ClusterState) {
        let signed = self.position.as_ref().map(|it| it.statement);
        if signed.is_none_or(|it| it.version != log.version() || it.time != Some(log.time())) {
            self.branches = log.branches();
            self.epochs = None;
            self.receipt = None;
            let position = log.position_at(log.version(), &self.branches);
            self.position = position.map(|it| Signed::new(log.id(), it, &self.key));
        }
    }

    fn receipt_row(&mut self, log: &ClusterState, have: Option<ViewVersion>) -> Row {
        let base = have.and_then(|it| log.position_at(it, &self.branches));
        let outdated = log.outdated().is_some();
        self.receipt.take_if(|it| it.0 != (base, outdated));
        let (_, row) = self.receipt.get_or_insert_with(|| {
            let receipt = Receipt {
                position: self.position.clone(),
                base,
                outdated,
            };
            ((base, outdated), view_row(&receipt))
        });
        row.clone()
    }

    fn epochs_row(&mut self, log: &ClusterState) -> Row {
        let row = self.epochs.get_or_insert_with(|| {
            // Reverted managers can repeat an eviction, and then have the members of a node that
            // rejects their views. That node must not adopt an epoch which the evicted node knows.
            let statement = (!log.epochs().is_urgent())
                .then(|| Signed::new(log.id(), EpochStatement::new(log), &self.key));
            let hashes = secret_hashes(log);
            view_row(&SignedEpochs { hashes, statement })
        });
        row.clone()
    }

    fn update_notices(&mut self, log: &ClusterState) {
        let evicted = log.member_list().evicted();
        if self.evicted.ptr_eq(evicted) {
            return;
        }
        let mut recent: Vec<_> = evicted.iter().collect();
        recent.sort_by_key(|(_, it)| Reverse(it.at));
        let recent = recent.into_iter().take(NOTICES_PER_FULL_VIEW);
        self.notices = recent.map(|(id, _)| (*id, self.notice(log, id))).collect();
        self.evicted = evicted.clone();
    }

    fn notice(&self, log: &ClusterState, evicted: &NodeId) -> (RowKey, Row) {
        self.notices.get(evicted).cloned().unwrap_or_else(|| {
            let node = Some(Signed::new(log.id(), *evicted, &self.key));
            let row = view_row(&EvictionNotice { node });
            (key_for::<EvictionNotice>(evicted), row)
        })
    }
}
