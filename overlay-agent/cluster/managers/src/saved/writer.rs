//! Writes snapshots and journal entries to the store, without a transaction across objects.

use overlay_cluster::{
    id::ClusterId,
    replicated::{
        backup::{Backup, BackupError, BackupKey},
        command::Command,
        saved::{CHUNK_LEN, Head, MAX_CHUNKS, Snapshot},
        state::LogState,
        view::ViewVersion,
    },
};
use overlay_primitives::time::Timestamp;
use rand::rngs::StdRng;

use super::{Object, ObjectStore, Revision, SaveError, SavedState, StoredIntentLog};

/// The saved state as this manager has last read or written it.
pub(super) struct Writer {
    pub saved: SavedState,
    /// The chunks that this manager has written.
    chunks: Vec<(u8, Revision)>,
}

/// Creates the missing chunks of `snapshot`, and returns the revisions of all its chunks.
async fn ensure_chunks(
    store: &dyn ObjectStore,
    snapshot: &Snapshot,
) -> Result<Vec<(u8, Revision)>, SaveError> {
    let mut chunks = Vec::new();
    for number in snapshot.chunks() {
        chunks.push((number, store.ensure(Object::Chunk(number)).await?));
    }
    Ok(chunks)
}

impl Writer {
    /// Reads the head for a manager at `version`. Returns `None` if the store has no head of
    /// `cluster`, unless `may_create` is set.
    pub async fn open(
        store: &dyn ObjectStore,
        cluster: ClusterId,
        version: ViewVersion,
        may_create: bool,
    ) -> Result<Option<Self>, SaveError> {
        // The revision is read first, so that a write fails if a head appears meanwhile.
        let revision = match may_create {
            true => Some(store.ensure(Object::Head).await?),
            false => None,
        };
        let found = SavedState::read_head(store).await?;
        let saved = match (found.filter(|it| it.head.cluster == cluster), revision) {
            (Some(saved), _) if saved.head.snapshot.is_some() && saved.head.version > version => {
                return Err(SaveError::Superseded);
            }
            (Some(saved), _) => saved,
            (None, None) => return Ok(None),
            (None, Some(revision)) => {
                let head = Head {
                    cluster,
                    version,
                    nonce: 0,
                    snapshot: None,
                    journal: Vec::new(),
                };
                SavedState {
                    revision,
                    head,
                    intent_log: StoredIntentLog::default(),
                }
            }
        };
        let chunks = Vec::new();
        Ok(Some(Self { saved, chunks }))
    }

    /// Replaces the saved state with `state`. If `state` is too large, clears the saved state,
    /// which would otherwise become arbitrarily old.
    pub async fn write_snapshot(
        &mut self,
        store: &dyn ObjectStore,
        state: &LogState,
        rng: &mut StdRng,
    ) -> Result<(), SaveError> {
        let result = self.write_bank(store, state, rng).await;
        if let Err(SaveError::TooLarge(_)) = result {
            self.clear(store).await?;
        }
        result
    }

    /// A deposed leader may write to the same bank. Each writer therefore reads the chunks' revisions,
    /// then changes the head, and then writes the chunks. Of two overlapping writers, the earlier one
    /// can neither complete its snapshot nor overwrite a chunk of the later one.
    async fn write_bank(
        &mut self,
        store: &dyn ObjectStore,
        state: &LogState,
        rng: &mut StdRng,
    ) -> Result<(), SaveError> {
        let log = state.cluster().ok_or(BackupError::Empty)?;
        let key = BackupKey::generate(rng);
        let sealed = Backup::seal(state, log.time(), false, &key, rng)?;
        let fits = sealed.len() <= CHUNK_LEN * usize::from(MAX_CHUNKS);
        let Some(len) = u32::try_from(sealed.len()).ok().filter(|_| fits) else {
            return Err(SaveError::TooLarge(sealed.len()));
        };
        let previous = self.saved.head.snapshot.as_ref();
        let mut snapshot = Snapshot {
            is_in_second_bank: previous.is_some_and(|it| !it.is_in_second_bank),
            len,
            key,
        };
        let mut chunks = match ensure_chunks(store, &snapshot).await {
            // A quota or other software's object can withhold the unused bank permanently. The earlier
            // snapshot then gives way, but only if its bank can hold the new snapshot.
            Err(SaveError::Denied(_)) if self.has_copy() => {
                snapshot.is_in_second_bank = !snapshot.is_in_second_bank;
                let chunks = ensure_chunks(store, &snapshot).await?;
                self.clear(store).await?;
                chunks
            }
            chunks => chunks?,
        };
        self.saved.head.version = log.version();
        self.saved.write(store).await?;
        for ((number, revision), content) in chunks.iter_mut().zip(sealed.chunks(CHUNK_LEN)) {
            *revision = store
                .write(Object::Chunk(*number), revision, content)
                .await?;
        }
        self.saved.head.snapshot = Some(snapshot);
        self.saved.head.journal.clear();
        self.chunks = chunks;
        self.saved.write(store).await
    }

    /// Adds a command that will be applied to the state at `version`.
    pub async fn append(
        &mut self,
        store: &dyn ObjectStore,
        version: ViewVersion,
        entry: (Timestamp, Command),
    ) -> Result<(), SaveError> {
        self.saved.head.version = version;
        self.saved.head.journal.push(entry);
        self.saved.write(store).await
    }

    /// Deletes the journal and the snapshot's key.
    pub async fn clear(&mut self, store: &dyn ObjectStore) -> Result<(), SaveError> {
        if self.has_copy() {
            let mut cleared = self.saved.clone();
            (cleared.head.snapshot, cleared.head.journal) = (None, Vec::new());
            cleared.write(store).await?;
            self.saved = cleared;
        }
        Ok(())
    }

    /// Returns whether a takeover could use the saved state.
    pub const fn has_copy(&self) -> bool {
        self.saved.head.snapshot.is_some()
    }

    /// Returns whether no other client has changed the head, or any object if `is_thorough` is set.
    pub async fn is_intact(
        &self,
        store: &dyn ObjectStore,
        is_thorough: bool,
    ) -> Result<bool, SaveError> {
        if !is_thorough {
            return Ok(store.revision(Object::Head).await?.as_ref() == Some(&self.saved.revision));
        }
        for (number, revision) in &self.chunks {
            if store.ensure(Object::Chunk(*number)).await? != *revision {
                return Ok(false);
            }
        }
        Ok(store.ensure(Object::Head).await? == self.saved.revision)
    }
}
