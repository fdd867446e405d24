//! The redb file of the Raft store. It has two tables of sealed (encrypted) values, and writes run
//! on a blocking thread.

use std::{
    fs::OpenOptions,
    ops::{Bound, RangeBounds},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
};

use overlay_cluster::log::wire;
use parking_lot::RwLock;
use redb::{
    Durability, ReadableDatabase as _, ReadableTable as _, TableDefinition, backends::FileBackend,
};
use serde::{Serialize, de::DeserializeOwned};
use zeroize::Zeroizing;

use super::{
    error::StoreError,
    seal::{Seal, StoreSealError, ValueName},
};

/// Raft log entries, keyed by log index.
const LOG_TABLE: TableDefinition<u64, &[u8]> = TableDefinition::new("log");
/// The values in [`META_KEYS`], keyed by name. A release ignores the names that it does not know.
const META_TABLE: TableDefinition<&str, &[u8]> = TableDefinition::new("rest");
const META_KEYS: [(ValueName, &str); 5] = [
    (ValueName::Snapshot, "snapshot"),
    (ValueName::Vote, "vote"),
    (ValueName::Committed, "committed"),
    (ValueName::Purged, "purged"),
    (ValueName::CatchingUp, "catching-up"),
];

/// Format version of the stored values. Values with another version are rejected.
const VERSION: u8 = 1;

/// Maximum size of a value in bytes: the largest snapshot plus room for openraft's metadata.
const MAX_LEN: usize = overlay_cluster::replicated::snapshot::MAX_LEN + (1 << 20);

/// Size of redb's page cache. The default would be 1 GiB.
const CACHE_BYTES: usize = 8 << 20;

/// One write to the database. All changes passed to [`Database::commit`] are applied atomically.
pub enum StoreChange {
    /// Encrypts and stores this plaintext.
    Put(ValueName, Zeroizing<Vec<u8>>),
    /// Deletes the log entries in this range.
    Delete(Bound<u64>, Bound<u64>),
}

impl StoreChange {
    pub fn put(name: ValueName, value: &impl Serialize) -> Self {
        Self::Put(name, wire::encode(VERSION, value))
    }
}

/// Whether a commit is flushed to disk before it returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncMode {
    /// The change is on disk when the call returns.
    Immediate,
    /// A power failure may lose this change, but does not affect earlier durable changes.
    Deferred,
}

pub struct Database {
    /// Locked during every use of `seal`, because [`Self::reseal`] changes both together.
    file: RwLock<redb::Database>,
    seal: Arc<dyn Seal>,
}

/// Returns the key of a value in [`META_TABLE`], or `None` for a Raft log entry.
fn meta_key(name: ValueName) -> Option<&'static str> {
    META_KEYS
        .iter()
        .find(|(it, _)| *it == name)
        .map(|(_, key)| *key)
}

fn seal_error(name: ValueName) -> impl FnOnce(StoreSealError) -> StoreError {
    move |reason| StoreError::Seal {
        name,
        reason: reason.to_string(),
    }
}

impl Database {
    pub fn open(path: &Path, seal: Arc<dyn Seal>) -> Result<Self, StoreError> {
        let open = |source| StoreError::Open {
            path: path.to_owned(),
            source,
        };
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)
            .map_err(open)?;
        let mode = file.metadata().map_err(open)?.permissions().mode() & 0o7777;
        if mode & 0o077 != 0 {
            let path = path.to_owned();
            return Err(StoreError::Mode { path, mode });
        }
        let open_error = |source| StoreError::NotADatabase {
            path: path.to_owned(),
            source: Box::new(source),
        };
        let backend = FileBackend::new(file);
        // redb can panic on corrupted pages.
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let mut file = redb::Builder::new()
                .set_cache_size(CACHE_BYTES)
                .create_with_backend(backend)?;
            match file.check_integrity()? {
                true => Ok(file),
                // redb repaired the file by rolling back to an earlier commit. Treat that as
                // corruption, because Raft is unsafe if a manager loses a vote or a log entry.
                false => {
                    let message = "the database failed its integrity check".to_owned();
                    Err(redb::StorageError::Corrupted(message).into())
                }
            }
        }));
        let file = match opened {
            Ok(Err(redb::DatabaseError::Storage(redb::StorageError::Corrupted(_)))) | Err(_) => {
                return Err(StoreError::Corrupted {
                    path: path.to_owned(),
                });
            }
            Ok(opened) => opened.map_err(open_error)?,
        };
        let transaction = file.begin_write()?;
        transaction.open_table(LOG_TABLE)?;
        transaction.open_table(META_TABLE)?;
        transaction.commit()?;
        Ok(Self {
            file: RwLock::new(file),
            seal,
        })
    }

    /// Copies all values to a new file at `path`, encrypted with `next`, and continues in that file
    /// if `commit` succeeds. `commit` must switch this database's seal to the key of `next`. Reads
    /// and writes wait meanwhile.
    ///
    /// The file must be new, because redb keeps replaced values in its free pages.
    pub fn reseal<E: From<StoreError>>(
        &self,
        path: &Path,
        next: Arc<dyn Seal>,
        commit: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let copy = Self::open(path, next)?;
        let mut file = self.file.write();
        copy.write(self.all_values(&file)?, SyncMode::Immediate)?;
        commit()?;
        *file = copy.file.into_inner();
        Ok(())
    }

    fn all_values(&self, file: &redb::Database) -> Result<Vec<StoreChange>, StoreError> {
        let transaction = file.begin_read()?;
        let (log, meta) = (
            transaction.open_table(LOG_TABLE)?,
            transaction.open_table(META_TABLE)?,
        );
        let put = |name, sealed: &[u8]| {
            let plain = self.seal.open(name, sealed).map_err(seal_error(name));
            plain.map(|plain| StoreChange::Put(name, plain))
        };
        let mut values = Vec::new();
        for entry in log.iter()? {
            let (index, sealed) = entry?;
            values.push(put(ValueName::LogEntry(index.value()), sealed.value())?);
        }
        for (name, key) in META_KEYS {
            if let Some(sealed) = meta.get(key)? {
                values.push(put(name, sealed.value())?);
            }
        }
        Ok(values)
    }

    fn open_value<T: DeserializeOwned>(
        &self,
        name: ValueName,
        sealed: &[u8],
    ) -> Result<T, StoreError> {
        let plain = self.seal.open(name, sealed).map_err(seal_error(name))?;
        wire::decode("value", VERSION, MAX_LEN, &plain)
            .map_err(|source| StoreError::Decode { name, source })
    }

    /// Reads a value from the metadata table. Always returns `None` for [`ValueName::LogEntry`].
    pub fn get<T: DeserializeOwned>(&self, name: ValueName) -> Result<Option<T>, StoreError> {
        let Some(key) = meta_key(name) else {
            return Ok(None);
        };
        let file = self.file.read();
        let table = file.begin_read()?.open_table(META_TABLE)?;
        let sealed = table.get(key)?;
        sealed
            .map(|sealed| self.open_value(name, sealed.value()))
            .transpose()
    }

    /// Returns up to `limit` Raft log entries from the index range `range`, in ascending order.
    pub fn entries<T: DeserializeOwned>(
        &self,
        range: impl RangeBounds<u64>,
        limit: usize,
    ) -> Result<Vec<T>, StoreError> {
        let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
        if is_empty_range(bounds) {
            return Ok(Vec::new());
        }
        let file = self.file.read();
        let table = file.begin_read()?.open_table(LOG_TABLE)?;
        table
            .range(bounds)?
            .take(limit)
            .map(|entry| {
                let (index, sealed) = entry?;
                self.open_value(ValueName::LogEntry(index.value()), sealed.value())
            })
            .collect()
    }

    pub fn last_entry<T: DeserializeOwned>(&self) -> Result<Option<T>, StoreError> {
        let file = self.file.read();
        let table = file.begin_read()?.open_table(LOG_TABLE)?;
        let last = table.last()?;
        last.map(|(index, sealed)| {
            self.open_value(ValueName::LogEntry(index.value()), sealed.value())
        })
        .transpose()
    }

    fn write(&self, changes: Vec<StoreChange>, sync: SyncMode) -> Result<(), StoreError> {
        let file = self.file.read();
        let mut transaction = file.begin_write()?;
        transaction.set_durability(match sync {
            SyncMode::Immediate => Durability::Immediate,
            SyncMode::Deferred => Durability::None,
        })?;
        {
            let mut log = transaction.open_table(LOG_TABLE)?;
            let mut meta = transaction.open_table(META_TABLE)?;
            for change in changes {
                match change {
                    StoreChange::Put(name, plain) => {
                        let sealed = self.seal.seal(name, &plain).map_err(seal_error(name))?;
                        if let ValueName::LogEntry(index) = name {
                            log.insert(index, sealed.as_slice())?;
                        } else if let Some(key) = meta_key(name) {
                            meta.insert(key, sealed.as_slice())?;
                        }
                    }
                    StoreChange::Delete(from, to) => {
                        log.retain_in((from, to), |_, _| false)?;
                    }
                }
            }
        }
        transaction.commit()?;
        Ok(())
    }

    /// Writes [`ValueName::CatchingUp`] to disk.
    pub async fn set_catching_up(self: &Arc<Self>, value: bool) -> Result<(), StoreError> {
        let put = StoreChange::put(ValueName::CatchingUp, &value);
        self.commit(vec![put], SyncMode::Immediate).await
    }

    /// Applies `changes` in one transaction, on tokio's blocking thread pool.
    pub async fn commit(
        self: &Arc<Self>,
        changes: Vec<StoreChange>,
        sync: SyncMode,
    ) -> Result<(), StoreError> {
        let database = Arc::clone(self);
        tokio::task::spawn_blocking(move || database.write(changes, sync)).await?
    }
}

/// Returns whether the range contains no index. Callers must check this, because redb panics on a
/// range whose end is before its start.
fn is_empty_range((from, to): (Bound<u64>, Bound<u64>)) -> bool {
    let first = match from {
        Bound::Included(first) => Some(first),
        Bound::Excluded(before) => before.checked_add(1),
        Bound::Unbounded => Some(0),
    };
    let last = match to {
        Bound::Included(last) => Some(last),
        Bound::Excluded(end) => end.checked_sub(1),
        Bound::Unbounded => Some(u64::MAX),
    };
    match (first, last) {
        (Some(first), Some(last)) => first > last,
        _ => true,
    }
}
