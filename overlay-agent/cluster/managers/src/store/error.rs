//! Errors of the Raft store, and their conversion to openraft's error type.

use std::{io, path::PathBuf};

use openraft::{AnyError, ErrorSubject, ErrorVerb, StorageIOError};
use overlay_cluster::log::wire::DecodeError;
use overlay_primitives::diagnostic::REMEDY;

use super::{StorageError, seal::ValueName};

/// Error from reading or writing a manager's Raft store. openraft shuts down on the first storage
/// error.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The file could not be opened or created.
    #[error("cannot open {path}: {source}; check the directory and its permissions")]
    Open { path: PathBuf, source: io::Error },
    /// The file's permissions allow access by other users.
    #[error(
        "{path} has mode {mode:04o}, so other users can access it{REMEDY}run `chmod 600` on the \
         file, and check whether anyone has accessed it"
    )]
    Mode { path: PathBuf, mode: u32 },
    /// redb could not open the file, for example because another agent has it open.
    #[error(
        "cannot open {path}: {source}; if another agent has the file open, stop that agent; \
         otherwise restore a backup"
    )]
    NotADatabase {
        path: PathBuf,
        source: Box<redb::DatabaseError>,
    },
    /// The file failed redb's integrity check.
    #[error(
        "the Raft log {path} is corrupted{REMEDY}on another manager, run `overlay node demote` \
         and then `overlay node promote` for this node; if this is the only manager, restore a \
         backup with `overlay restore`"
    )]
    Corrupted { path: PathBuf },
    /// A restore found an existing store. A backup must not overwrite votes and log entries that
    /// the manager has acknowledged.
    #[error(
        "{path} already contains manager state{REMEDY}move the file elsewhere first, so that no \
         data is lost"
    )]
    NotEmpty { path: PathBuf },
    /// A redb transaction failed, usually because the disk is full or faulty.
    #[error("this manager's Raft store failed: {0}; check the disk")]
    Database(Box<redb::Error>),
    /// A value could not be encrypted or decrypted.
    #[error("{name}: {reason}")]
    Seal { name: ValueName, reason: String },
    /// A decrypted value could not be deserialized.
    #[error("{name}: {source}")]
    Decode {
        name: ValueName,
        source: DecodeError,
    },
    /// The blocking task that writes to the file panicked or was cancelled.
    #[error("the Raft store task exited unexpectedly: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// Implements `From` for redb's error types, of which there is one per operation.
macro_rules! from_redb {
    ($($error:ty),*) => {
        $(
            impl From<$error> for StoreError {
                fn from(error: $error) -> Self {
                    Self::Database(Box::new(error.into()))
                }
            }
        )*
    };
}

from_redb!(
    redb::TransactionError,
    redb::TableError,
    redb::StorageError,
    redb::CommitError,
    redb::SetDurabilityError
);

impl StoreError {
    /// Wraps this error in openraft's storage error type.
    pub(super) fn to_storage_error(
        &self,
        subject: ErrorSubject<u64>,
        verb: ErrorVerb,
    ) -> StorageError {
        StorageIOError::new(subject, verb, AnyError::new(self)).into()
    }
}

/// Converts a [`StoreError`] result into openraft's read or write error.
#[expect(
    clippy::result_large_err,
    reason = "openraft's traits give the error its size"
)]
pub(super) trait StorageResultExt<T> {
    fn map_read_err(self, subject: ErrorSubject<u64>) -> Result<T, StorageError>;

    fn map_write_err(self, subject: ErrorSubject<u64>) -> Result<T, StorageError>;
}

impl<T> StorageResultExt<T> for Result<T, StoreError> {
    fn map_read_err(self, subject: ErrorSubject<u64>) -> Result<T, StorageError> {
        self.map_err(|error| error.to_storage_error(subject, ErrorVerb::Read))
    }

    fn map_write_err(self, subject: ErrorSubject<u64>) -> Result<T, StorageError> {
        self.map_err(|error| error.to_storage_error(subject, ErrorVerb::Write))
    }
}
