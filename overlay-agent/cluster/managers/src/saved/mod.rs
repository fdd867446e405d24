//! Saves the cluster state in an orchestrator's database, so that the state survives all managers.
//! [`overlay_cluster::replicated::saved`] has the format.
//!
//! While the store refuses or delays these writes, the leader defers them, and writes only an
//! [intent log](overlay_cluster::replicated::intent_log).
//!
//! Every write is conditional on the object's revision. The leader and a [takeover](SavedState::fence)
//! both write the head or the intent log, and then check the other one. Either the takeover therefore has
//! a join or a lease, or the leader does not commit it.

mod decisions;
mod impatient;
mod intent_log;
mod leader;
mod repair;
mod writer;

#[cfg(test)]
pub(crate) mod tests;

use std::fmt;

use futures_util::future::BoxFuture;
use overlay_cluster::{
    id::ClusterId,
    replicated::{
        backup::BackupError,
        intent_log::{Entry, IntentLog},
        saved::{CHUNK_LEN, Head, MAX_CHUNKS},
        state::LogState,
        view::ViewVersion,
    },
};
use overlay_primitives::diagnostic::{LABELLED_REMEDY, Message};
use zeroize::Zeroizing;

use self::impatient::ImpatientStore;
pub(crate) use self::leader::Journal;
pub use self::repair::SaveMode;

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

    /// Returns empty content unless a manager has written an intent log. The caller must have read the head.
    fn read_intent_log(&self) -> StoreFuture<'_, (Revision, Vec<u8>)>;

    /// Like [`Self::write`]. Empty `content` deletes the intent log.
    fn write_intent_log<'a>(&'a self, expected: &'a str, content: &'a [u8]) -> StoreFuture<'a, ()>;
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SaveError {
    #[error("{0}")]
    Unavailable(Message),
    /// The store refuses or delays the saved state, so the leader writes the intent log instead.
    #[error("{0}")]
    Deferred(Message),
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

/// An intent log, as it was read.
#[derive(Debug, Clone, Default)]
pub struct StoredIntentLog {
    pub revision: Revision,
    pub content: Option<IntentLog>,
}

impl StoredIntentLog {
    async fn read(store: &dyn ObjectStore, cluster: ClusterId) -> Result<Self, SaveError> {
        let (revision, content) = store.read_intent_log().await?;
        // The content is authentic, so only another release can have written an unreadable one.
        let decoded = (!content.is_empty()).then(|| IntentLog::decode(&content));
        let content = decoded.transpose().map_err(|error| {
            let remedy = "run the newer release until it has saved the cluster state";
            SaveError::Unavailable(Message::from_display(&error).with_remedy(remedy))
        })?;
        let content = content.filter(|it| it.cluster == cluster);
        Ok(Self { revision, content })
    }
}

/// The head and the intent log of a saved state, as they were read.
#[derive(Debug, Clone)]
pub struct SavedState {
    pub revision: Revision,
    pub head: Head,
    pub intent_log: StoredIntentLog,
}

impl SavedState {
    /// Returns `None` if the store has no valid head.
    pub async fn read(store: &dyn ObjectStore) -> Result<Option<Self>, SaveError> {
        let Some(mut saved) = Self::read_head(store).await? else {
            return Ok(None);
        };
        saved.intent_log = StoredIntentLog::read(store, saved.head.cluster).await?;
        Ok(Some(saved))
    }

    /// Like [`Self::read`], but without the intent log.
    async fn read_head(store: &dyn ObjectStore) -> Result<Option<Self>, SaveError> {
        let stored = store.read(Object::Head).await?;
        Ok(stored.and_then(|(revision, content)| {
            let (head, intent_log) = (Head::decode(&content).ok()?, StoredIntentLog::default());
            Some(Self {
                revision,
                head,
                intent_log,
            })
        }))
    }

    /// Returns the newest version that a leader or a takeover has reserved.
    pub fn version(&self) -> ViewVersion {
        let fenced = self.intent_log.content.as_ref().map(|it| ViewVersion {
            incarnation: it.incarnation,
            revision: 0,
        });
        fenced.into_iter().fold(self.head.version, Ord::max)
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

    /// Reserves the store for the managers of `incarnation`, and adds the takeover's `entries` to the
    /// intent log. Fails if the head or the intent log has changed since it was read, so only one host takes
    /// over, and that host has every join and every lease.
    ///
    /// `needs_head` is set if a manager of release 0.7, which checks only the head, may be the leader.
    pub async fn fence(
        mut self,
        store: &dyn ObjectStore,
        incarnation: u32,
        entries: Vec<Entry>,
        needs_head: bool,
    ) -> Result<(), SaveError> {
        // A host that will be preempted should not stop the leader.
        if store.revision(Object::Head).await?.as_ref() != Some(&self.revision) {
            return Err(SaveError::Conflict);
        }
        let intent_log = self.intent_log.content.take();
        let mut intent_log = intent_log.unwrap_or(IntentLog::new(self.head.cluster));
        intent_log.fence(incarnation, entries);
        let content = intent_log.encode();
        store
            .write_intent_log(&self.intent_log.revision, &content)
            .await?;

        self.head.version = ViewVersion {
            incarnation,
            revision: 0,
        };
        if needs_head {
            return self.write(store).await;
        }
        match self.write(&ImpatientStore(store)).await {
            Err(SaveError::Unavailable(_) | SaveError::Denied(_)) => {
                let found = Self::read_head(store).await?;
                let found = found.filter(|it| it.revision == self.revision || it.head == self.head);
                found.map(drop).ok_or(SaveError::Conflict)
            }
            written => written,
        }
    }

    async fn write(&mut self, store: &dyn ObjectStore) -> Result<(), SaveError> {
        self.head.nonce = rand::random();
        let content = self.head.encode();
        self.revision = store.write(Object::Head, &self.revision, &content).await?;
        Ok(())
    }
}
