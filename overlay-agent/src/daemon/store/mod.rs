//! The files of a manager: the log on which the managers agree, and the state that results from it.
//!
//! One redb file contains the vote, the log and the last snapshot. All of it is sealed (see
//! [`seal`]) and useless without the manager's key. The state itself is in memory: at a start it is
//! the last snapshot, and openraft applies again what was committed since. An entry is on disk
//! before openraft counts it; a snapshot is on disk before its entries are purged.

mod database;
mod error;
mod log;
mod machine;
mod restore;
pub mod seal;

use std::{path::Path, sync::Arc};

pub use overlay_protocols::managers::{ApplyResult, Proposal, RaftTypes};

use self::{database::Database, seal::Seal};
pub use self::{
    error::StoreError,
    log::LogStore,
    machine::{SnapshotBuilder, StateMachine, StateReader},
    restore::restore,
};

type LogId = openraft::LogId<u64>;
type Vote = openraft::Vote<u64>;
type Entry = openraft::Entry<RaftTypes>;
type Membership = openraft::StoredMembership<u64, openraft::BasicNode>;
type SnapshotMeta = openraft::SnapshotMeta<u64, openraft::BasicNode>;
type StorageError = openraft::StorageError<u64>;

/// Opens or creates the store in the file `path`, which only its owner may read.
pub fn open(path: &Path, seal: Arc<dyn Seal>) -> Result<(LogStore, StateMachine), StoreError> {
    let database = Arc::new(Database::open(path, seal)?);
    let machine = StateMachine::load(Arc::clone(&database))?;
    Ok((LogStore::new(database), machine))
}

#[cfg(test)]
mod tests;
