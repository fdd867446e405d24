//! The errors of the store.

use std::{io, path::PathBuf};

use openraft::{AnyError, ErrorSubject, ErrorVerb, StorageIOError};
use overlay_core::{cluster::log::wire::DecodeError, diagnostic::REMEDY};

use super::{StorageError, seal::ValueName};

/// Why a manager's state could not be read or written. openraft stops at the first error.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The file could not be opened or created.
    #[error("cannot open {path}: {source}; check the directory and its permissions")]
    Open { path: PathBuf, source: io::Error },
    /// Other users may open the file.
    #[error(
        "{path} has mode {mode:04o}, so other users can access it{REMEDY}run `chmod 600` on the \
         file, and check whether anyone has accessed it"
    )]
    Mode { path: PathBuf, mode: u32 },
    /// redb rejected the file.
    #[error(
        "cannot open {path}: {source}; if another agent has the file open, stop that agent; \
         otherwise restore a backup"
    )]
    NotADatabase {
        path: PathBuf,
        source: Box<redb::DatabaseError>,
    },
    /// The file is damaged.
    #[error(
        "the Raft log {path} is corrupted{REMEDY}on another manager, run `overlay node demote` \
         and then `overlay node promote` for this node; if this is the only manager, restore a \
         backup with `overlay restore`"
    )]
    Corrupted { path: PathBuf },
    /// A backup must not replace the votes and entries that a manager has confirmed.
    #[error(
        "{path} already contains manager state{REMEDY}move the file elsewhere first, so that no \
         data is lost"
    )]
    NotEmpty { path: PathBuf },
    /// A transaction failed, because the disk is full or failing.
    #[error("this manager's Raft store failed: {0}; check the disk")]
    Database(Box<redb::Error>),
    /// A value could not be sealed or opened.
    #[error("{name}: {reason}")]
    Seal { name: ValueName, reason: String },
    /// A value could not be decoded.
    #[error("{name}: {source}")]
    Decode {
        name: ValueName,
        source: DecodeError,
    },
    /// The thread that works on the file ended early.
    #[error("the Raft store task exited unexpectedly: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// redb has an error for each of its calls.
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
    /// The error in the form that openraft needs.
    pub(super) fn to_storage_error(
        &self,
        subject: ErrorSubject<u64>,
        verb: ErrorVerb,
    ) -> StorageError {
        StorageIOError::new(subject, verb, AnyError::new(self)).into()
    }
}

/// Turns errors of the store into those that openraft needs.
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
