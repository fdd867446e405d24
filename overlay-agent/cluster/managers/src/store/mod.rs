//! A manager's Raft store: the Raft log and the cluster state that results from applying it.
//!
//! One redb file contains the vote, the Raft log and the latest snapshot. Every value is encrypted
//! with the manager's key (see [`seal`]). The cluster state itself is held in memory. At startup it
//! is loaded from the snapshot, and openraft replays the entries committed since then.
//!
//! An entry is on disk before openraft treats it as stored, and a snapshot is on disk before the
//! entries that it covers are purged.

mod database;
mod error;
mod log;
mod machine;
mod restore;
pub mod seal;

use std::{path::Path, sync::Arc};

use self::seal::Seal;
pub use self::{
    database::Database,
    error::StoreError,
    log::LogStore,
    machine::{SnapshotBuilder, StateMachine, StateReader, StateWriter},
    restore::restore,
};
pub use crate::raft_types::{ApplyResult, Proposal, RaftTypes};

type LogId = openraft::LogId<u64>;
type Vote = openraft::Vote<u64>;
type Entry = openraft::Entry<RaftTypes>;
type Membership = openraft::StoredMembership<u64, openraft::BasicNode>;
type SnapshotMeta = openraft::SnapshotMeta<u64, openraft::BasicNode>;
type StorageError = openraft::StorageError<u64>;

/// Opens or creates the Raft store at `path`. Fails if the file is accessible to other users.
pub fn open(path: &Path, seal: Arc<dyn Seal>) -> Result<(LogStore, StateMachine), StoreError> {
    let database = Arc::new(Database::open(path, seal)?);
    let machine = StateMachine::load(Arc::clone(&database))?;
    Ok((LogStore::new(database), machine))
}

#[cfg(test)]
mod tests;
