//! Saves the cluster state in an orchestrator's database, so that the state survives all managers.
//! [`overlay_cluster::replicated::saved`] has the format.
//!
//! Every write is conditional on the object's revision. A [takeover](SavedState::fence) raises the
//! version in the head, after which the former leader can neither save nor commit.

mod leader;
mod writer;

#[cfg(test)]
pub(crate) mod tests;

use std::fmt;

use futures_util::future::BoxFuture;
use overlay_cluster::replicated::{
    backup::BackupError,
    saved::{CHUNK_LEN, Head, MAX_CHUNKS},
    state::LogState,
    view::ViewVersion,
};
use overlay_primitives::diagnostic::{LABELLED_REMEDY, Message};
use zeroize::Zeroizing;

pub(crate) use self::leader::Journal;
pub use self::leader::SaveMode;

/// The name of an object in an [`ObjectStore`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    Head,
    Chunk(u8),
}

/// Identifies one state of a stored object.
pub type Revision = String;

pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, SaveError>>;

/// A few named objects with conditional writes. Reads must be linearizable, and every call must time
/// out by itself.
pub trait ObjectStore: fmt::Debug + Send + Sync {
    /// Returns `None` if the object does not exist.
    fn revision(&self, object: Object) -> StoreFuture<'_, Option<Revision>>;

    /// Creates the object without content, unless it exists.
    fn ensure(&self, object: Object) -> StoreFuture<'_, Revision>;

    fn read(&self, object: Object) -> StoreFuture<'_, Option<(Revision, Zeroizing<Vec<u8>>)>>;

    /// Fails with [`SaveError::Conflict`] unless the object has the revision `expected`.
    fn write<'a>(
        &'a self,
        object: Object,
        expected: &'a str,
        content: &'a [u8],
    ) -> StoreFuture<'a, Revision>;
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SaveError {
    #[error("{0}")]
    Unavailable(Message),
    /// The store's administrator does not allow the access, so the cluster runs without a copy.
    #[error("{0}")]
    Denied(Message),
    #[error(
        "another host changed the saved cluster state at the same time{LABELLED_REMEDY}wait a few \
         seconds"
    )]
    Conflict,
    #[error(
        "the saved cluster state is newer than this manager's state, so this manager accepts no \
         changes{LABELLED_REMEDY}wait two minutes, in which the cluster recovers by itself"
    )]
    Superseded,
    #[error(
        "the cluster state has {0} bytes, but at most {max} can be saved{LABELLED_REMEDY}remove \
         unused networks, services and policies, or create backups with `overlay backup`",
        max = CHUNK_LEN * usize::from(MAX_CHUNKS)
    )]
    TooLarge(usize),
    #[error("the saved cluster state is damaged ({})", Message::from_display(.0).description())]
    Damaged(#[from] BackupError),
}

/// The head of a saved state, as it was read.
#[derive(Debug, Clone)]
pub struct SavedState {
    pub revision: Revision,
    pub head: Head,
}

impl SavedState {
    /// Returns `None` if the store has no valid head.
    pub async fn read(store: &dyn ObjectStore) -> Result<Option<Self>, SaveError> {
        let stored = store.read(Object::Head).await?;
        Ok(stored.and_then(|(revision, content)| {
            let head = Head::decode(&content).ok()?;
            Some(Self { revision, head })
        }))
    }

    /// Reads the snapshot, and applies the journal to it.
    pub async fn load(&self, store: &dyn ObjectStore) -> Result<LogState, SaveError> {
        let mut sealed = Vec::new();
        let snapshot = self.head.snapshot.as_ref().ok_or(BackupError::Empty)?;
        for number in snapshot.chunks() {
            if let Some((_, chunk)) = store.read(Object::Chunk(number)).await? {
                sealed.extend_from_slice(&chunk);
            }
        }
        Ok(self.head.replay(&sealed)?)
    }

    /// Reserves the store for the managers of `incarnation`. Fails if the head has changed since it
    /// was read, so only one host takes over, and that host has every saved command.
    pub async fn fence(
        mut self,
        store: &dyn ObjectStore,
        incarnation: u32,
    ) -> Result<(), SaveError> {
        self.head.version = ViewVersion {
            incarnation,
            revision: 0,
        };
        self.write(store).await
    }

    async fn write(&mut self, store: &dyn ObjectStore) -> Result<(), SaveError> {
        self.head.nonce = rand::random();
        let content = self.head.encode();
        self.revision = store.write(Object::Head, &self.revision, &content).await?;
        Ok(())
    }
}
