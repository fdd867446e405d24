//! Implements openraft's log storage traits on top of the redb file.

use std::{
    fmt::Debug,
    ops::{Bound, RangeBounds},
    sync::{Arc, Weak},
};

use openraft::{
    ErrorSubject, LogState, OptionalSend, RaftLogReader,
    storage::{LogFlushed, RaftLogStorage},
};

use super::{
    Entry, LogId, RaftTypes, StorageError, Vote,
    database::{Database, StoreChange, SyncMode},
    error::{StorageResultExt as _, StoreError},
    seal::ValueName,
};

/// Maximum number of log entries returned by one read for replication.
const MAX_BATCH_ENTRIES: usize = 256;

/// Persistent storage for the Raft log and the vote.
#[derive(Clone)]
pub struct LogStore {
    database: Arc<Database>,
}

impl LogStore {
    pub(super) fn new(database: Arc<Database>) -> Self {
        Self { database }
    }

    /// Returns a handle that does not keep the file open.
    pub fn database(&self) -> Weak<Database> {
        Arc::downgrade(&self.database)
    }

    /// Makes the manager `own` win an election before it leads again.
    ///
    /// openraft lets a restarted leader continue its term. A leader that starts from a disk snapshot
    /// would then give new entries the IDs of the entries that it has lost. The followers would
    /// acknowledge those IDs and keep their own entries, so the managers' states would diverge.
    #[allow(clippy::result_large_err, reason = "the error is openraft's")]
    pub async fn end_own_term(&mut self, own: u64) -> Result<(), StorageError> {
        match self.read_vote().await? {
            Some(vote) if vote.committed && vote.leader_id.node_id == own => {
                self.save_vote(&Vote::new(vote.leader_id.term, own)).await
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the manager `own` has yet to catch up with a leader. An empty log starts that
    /// phase, and the store records it so that it continues after a restart.
    pub async fn resume_catch_up(&self, own: u64) -> Result<bool, StoreError> {
        let database = &self.database;
        let is_empty = database.get::<LogId>(ValueName::Purged)?.is_none()
            && database.last_entry::<Entry>()?.is_none();
        let is_recorded = database.get(ValueName::CatchingUp)?.unwrap_or(false);
        // Release 0.7 does not clear the record, and may have made this manager the only one.
        let vote: Option<Vote> = database.get(ValueName::Vote)?;
        let was_candidate = vote.is_some_and(|vote| vote.leader_id.node_id == own);
        let is_catching_up = is_empty || (is_recorded && !was_candidate);
        if is_catching_up != is_recorded {
            database.set_catching_up(is_catching_up).await?;
        }
        Ok(is_catching_up)
    }
}

impl RaftLogReader<RaftTypes> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.database
            .entries(range, usize::MAX)
            .map_read_err(ErrorSubject::Logs)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.database
            .entries(start..end, MAX_BATCH_ENTRIES)
            .map_read_err(ErrorSubject::Logs)
    }
}

impl RaftLogStorage<RaftTypes> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<RaftTypes>, StorageError> {
        let purged: Option<LogId> = self
            .database
            .get(ValueName::Purged)
            .map_read_err(ErrorSubject::Logs)?;
        let last: Option<Entry> = self
            .database
            .last_entry()
            .map_read_err(ErrorSubject::Logs)?;
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last.map(|entry| entry.log_id).or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let put = StoreChange::put(ValueName::Vote, vote);
        self.database
            .commit(vec![put], SyncMode::Immediate)
            .await
            .map_write_err(ErrorSubject::Vote)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.database
            .get(ValueName::Vote)
            .map_read_err(ErrorSubject::Vote)
    }

    /// Saves the committed log ID without flushing it to disk. openraft only uses it to decide how
    /// many entries to apply at startup, and the leader sends it again if it is lost.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let put = StoreChange::put(ValueName::Committed, &committed);
        self.database
            .commit(vec![put], SyncMode::Deferred)
            .await
            .map_write_err(ErrorSubject::Store)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let committed: Option<Option<LogId>> = self
            .database
            .get(ValueName::Committed)
            .map_read_err(ErrorSubject::Store)?;
        Ok(committed.flatten())
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<RaftTypes>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let puts = entries
            .into_iter()
            .map(|entry| StoreChange::put(ValueName::LogEntry(entry.log_id.index), &entry))
            .collect();
        let written = self.database.commit(puts, SyncMode::Immediate).await;
        callback.log_io_completed(match &written {
            Ok(()) => Ok(()),
            Err(error) => Err(std::io::Error::other(error.to_string())),
        });
        written.map_write_err(ErrorSubject::Logs)
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let delete = StoreChange::Delete(Bound::Included(log_id.index), Bound::Unbounded);
        self.database
            .commit(vec![delete], SyncMode::Immediate)
            .await
            .map_write_err(ErrorSubject::Log(log_id))
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let put = StoreChange::put(ValueName::Purged, &log_id);
        let delete = StoreChange::Delete(Bound::Unbounded, Bound::Included(log_id.index));
        self.database
            .commit(vec![put, delete], SyncMode::Immediate)
            .await
            .map_write_err(ErrorSubject::Log(log_id))
    }
}
