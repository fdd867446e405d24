//! Restores the copies whose network exists, and limits the number of the other copies.
//!
//! Beyond the limit, the copies of the earliest removed networks are discarded. A row records the
//! names of these networks for `overlay status`, until an administrator deletes a retained policy or
//! mode.

use std::collections::BTreeMap;

use overlay_cluster::{
    replicated::state::ClusterState,
    rows::{
        ManagerRowValue, RowKey, RowSubject, RowValue,
        log::{self, RowWrite, Rows},
    },
};
use serde::{Deserialize, Serialize};

use super::{ROWS_PER_WRITE, copies, is_copy, original_key, restore, set};

/// Maximum number of copies. Those of the network that was removed last are kept in any case.
pub const MAX_COPIES: usize = 4096;
/// Maximum number of names in [`DiscardsRow`].
const MAX_RECORDED: usize = 16;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct DiscardsRow {
    /// The networks whose copies were discarded, starting with the latest.
    networks: Vec<String>,
}

impl RowValue for DiscardsRow {
    const KIND: &'static str = "retained_discards";
}

impl ManagerRowValue for DiscardsRow {}

/// The writes of one cleanup, in the order in which the leader must commit them.
#[derive(Debug, Default)]
pub struct Cleanup {
    pub writes: Vec<RowWrite>,
    /// The networks whose copies the writes discard.
    pub discarded: Vec<String>,
}

/// Returns the next cleanup. Copies are discarded only when none is left to restore.
pub fn plan(log: &ClusterState) -> Cleanup {
    let (rows, mut cleanup) = (log.rows(), Cleanup::default());
    let networks = copies_by_age(rows);
    let Some((_, older)) = networks.split_last() else {
        return cleanup;
    };
    let existing = log.networks().iter();
    cleanup.writes = existing.flat_map(|it| restore(log, it.vni)).collect();
    if !cleanup.writes.is_empty() {
        return cleanup;
    }
    let mut total: usize = networks.iter().map(|it| it.1).sum();
    let mut keys = Vec::new();
    for &(name, count) in older {
        if total <= MAX_COPIES {
            break;
        }
        total -= count;
        keys.extend(copies(rows, Some(name)).into_iter().map(|it| it.0));
        cleanup.discarded.push(name.to_owned());
    }
    if keys.is_empty() {
        return cleanup;
    }
    // The record comes first, so that a leader that fails has discarded nothing silently.
    let mut networks = Vec::from_iter(cleanup.discarded.iter().rev().cloned());
    let earlier = discarded_networks(rows).into_iter();
    networks.extend(earlier.filter(|it| !cleanup.discarded.contains(it)));
    networks.truncate(MAX_RECORDED);
    let record = RowWrite::set(rows, RowSubject::Cluster, "", &DiscardsRow { networks });
    cleanup.writes.push(record);
    for chunk in keys.chunks(ROWS_PER_WRITE) {
        let mut write = RowWrite::default();
        for &key in chunk {
            set(&mut write, rows, key.clone(), None);
        }
        cleanup.writes.push(write);
    }
    cleanup
}

/// Returns each [retained name](super::retained_name) with its number of copies, starting with the network
/// that was removed first.
pub fn copies_by_age(rows: &Rows) -> Vec<(&str, usize)> {
    let mut networks: BTreeMap<&str, (u64, usize)> = BTreeMap::new();
    for (copy, row) in copies(rows, None) {
        if let Some((name, _)) = original_key(copy, RowSubject::Cluster) {
            let (version, count) = networks.entry(name).or_default();
            *version = row.version.max(*version);
            *count += 1;
        }
    }
    let mut networks = Vec::from_iter(networks);
    networks.sort_by_key(|it| it.1.0);
    networks
        .into_iter()
        .map(|(name, (_, count))| (name, count))
        .collect()
}

/// Returns the latest networks whose copies were discarded, starting with the last one.
pub fn discarded_networks(rows: &Rows) -> Vec<String> {
    log::read::<DiscardsRow>(rows, RowSubject::Cluster, "").networks
}

/// Makes an administrator's `write` clear the [`discarded_networks`] if it removes a copy.
pub fn acknowledge_discards(rows: &Rows, write: &mut RowWrite) {
    let key = RowKey::new::<DiscardsRow>(RowSubject::Cluster, "");
    if rows.contains_key(&key) && write.rows.keys().any(is_copy) {
        set(write, rows, key, None);
    }
}
