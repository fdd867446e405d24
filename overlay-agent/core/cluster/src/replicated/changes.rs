//! A bounded history of changes to the cluster state, from which managers compute incremental view
//! updates.

use std::collections::{BTreeSet, VecDeque};

use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

use crate::{id::NodeId, rows::RowKey};

/// Identifies a part of the cluster state that was added, changed or removed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LogChange {
    Member(NodeId),
    Network(Vni),
    /// The address blocks of the given node.
    Blocks(NodeId),
    Epochs,
    Settings,
    /// The trusted root certificates.
    Trust,
    Row {
        key: RowKey,
        /// Whether the row was readable by all nodes before or after the change.
        node_readable: bool,
    },
}

/// The most recent changes, each with the revision in which it happened.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ChangeHistory {
    recent: VecDeque<(u64, LogChange)>,
    /// The newest revision whose changes have been partly or completely pruned from the history.
    pruned_through: u64,
}

impl ChangeHistory {
    /// Maximum number of changes in the history. A node that is further behind gets a full view.
    pub const CAPACITY: usize = 4096;

    pub fn record(&mut self, revision: u64, change: LogChange) {
        let change = (revision, change);
        if self.recent.back() == Some(&change) {
            return;
        }
        while self.recent.len() >= Self::CAPACITY {
            if let Some((revision, _)) = self.recent.pop_front() {
                self.pruned_through = revision;
            }
        }
        self.recent.push_back(change);
    }

    /// Returns the changes after `revision`, or `None` if some of them have been pruned.
    pub fn after(&self, revision: u64) -> Option<BTreeSet<LogChange>> {
        (revision >= self.pruned_through).then(|| {
            let start = self.recent.partition_point(|(at, _)| *at <= revision);
            self.recent
                .range(start..)
                .map(|(_, change)| change.clone())
                .collect()
        })
    }

    /// Whether the history contains a change to a row.
    pub fn has_row_changes(&self) -> bool {
        let is_row = |change: &LogChange| matches!(change, LogChange::Row { .. });
        self.recent.iter().any(|(_, change)| is_row(change))
    }

    /// Checks the invariants of the history, and returns a description of a violation.
    pub fn find_inconsistency(&self, revision: u64) -> Option<String> {
        let revisions = || self.recent.iter().map(|(at, _)| *at);
        let is_consistent = self.recent.len() <= Self::CAPACITY
            && revisions().is_sorted()
            && revisions().all(|at| (self.pruned_through..=revision).contains(&at));
        (!is_consistent).then(|| "the list of recent changes is out of order".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_changes_are_pruned_at_capacity() {
        let mut changes = ChangeHistory::default();
        for revision in 1..=5000 {
            changes.record(revision, LogChange::Epochs);
        }
        assert_eq!(changes.find_inconsistency(5000), None);
        assert_eq!(changes.after(5000), Some(BTreeSet::new()));
        let oldest = 5000 - ChangeHistory::CAPACITY as u64;
        assert_eq!(changes.after(oldest), Some([LogChange::Epochs].into()));
        assert_eq!(changes.after(oldest - 1), None);
    }

    #[test]
    fn change_history_gives_no_delta_across_a_partly_pruned_revision() {
        let mut changes = ChangeHistory::default();
        changes.record(1, LogChange::Settings);
        for vni in 0..ChangeHistory::CAPACITY as u32 {
            changes.record(1, LogChange::Network(Vni::new(5000 + vni).expect("a VNI")));
        }
        assert_eq!(changes.after(0), None);
    }
}
