//! Where the managers keep the cluster state, and the encrypted form of that state in etcd.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`key`] | The store key that encrypts the values, and the operator's cluster key |
//! | [`format`] | The head, the log entries and the snapshot chunks |
//! | [`message`] | Requests between managers |

pub mod format;
pub mod key;
mod location;
pub mod message;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::location::{EtcdLocation, EtcdLocationError};
use super::{command::Command, state::LogState};
use crate::rows::{
    ManagerRowValue, RowReaders, RowSubject, RowValue,
    log::{self, RowWrite, Rows},
};

/// The row that names the store. A cluster without this row uses the Raft log.
///
/// Nodes can read the row, so that a manager finds the store through its view.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreRow {
    /// `None` for the built-in Raft log.
    pub etcd: Option<EtcdLocation>,
    /// The number of moves between stores. A store accepts no command after the one that changes
    /// this number.
    pub moves: u32,
    /// After a move to Raft, the index of the manager that starts as the only voter.
    pub first_voter: u64,
}

impl RowValue for StoreRow {
    const KIND: &'static str = "store";
}

impl ManagerRowValue for StoreRow {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl StoreRow {
    pub fn read(rows: &Rows) -> Self {
        log::read(rows, RowSubject::Cluster, "")
    }

    pub fn of(state: &LogState) -> Self {
        let cluster = state.cluster();
        cluster.map_or_else(Self::default, |cluster| Self::read(cluster.rows()))
    }

    /// Returns the command that replaces the row in `rows` with this one.
    pub fn to_command(&self, rows: &Rows) -> Command {
        Command::WriteRows(RowWrite::set(rows, RowSubject::Cluster, "", self))
    }
}
