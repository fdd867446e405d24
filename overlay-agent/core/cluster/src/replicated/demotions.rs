//! Counts how often a node has lost its vote.
//!
//! A manager whose Raft log is damaged may start with an empty one only after a demotion. A view
//! does not show that demotion if a promotion follows before the node receives the view.

use serde::{Deserialize, Serialize};

use crate::{
    id::NodeId,
    rows::{
        ManagerRowValue, RowReaders, RowSubject, RowValue,
        log::{self, RowWrite, Rows},
    },
};

/// The row that the leader raises after it has removed a node from the voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Demotions {
    count: u64,
}

impl RowValue for Demotions {
    const KIND: &'static str = "demotions";
}

impl ManagerRowValue for Demotions {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl Demotions {
    pub fn of(rows: &Rows, node: NodeId) -> Self {
        log::read(rows, RowSubject::Node(node), "")
    }

    /// Returns the write that records one more demotion of `node`.
    pub fn increment(rows: &Rows, node: NodeId) -> RowWrite {
        let count = Self::of(rows, node).count.saturating_add(1);
        RowWrite::set(rows, RowSubject::Node(node), "", &Self { count })
    }

    pub const fn exceed(self, earlier: Self) -> bool {
        self.count > earlier.count
    }
}
