//! The state of the managers, to which openraft applies the log, and its snapshots.

use std::{
    io::Cursor,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use openraft::{
    EntryPayload, ErrorSubject, OptionalSend, RaftSnapshotBuilder, Snapshot,
    storage::RaftStateMachine,
};
use overlay_core::replicated::state::LogState;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use zeroize::Zeroizing;

use super::{
    ApplyResult, Entry, LogId, Membership, Proposal, RaftTypes, SnapshotMeta, StorageError,
    database::{Database, Sync},
    error::{Raft as _, StoreError},
    seal::SealedValue,
};

/// The state, and the last log entry that it includes.
#[derive(Debug, Clone, Default)]
struct Present {
    state: LogState,
    last: Option<LogId>,
    membership: Membership,
}

struct Shared {
    database: Arc<Database>,
    present: RwLock<Present>,
    /// Sends the revision of the cluster after each change.
    revision: watch::Sender<u64>,
    /// The last log entry in the snapshot on disk. It is locked while a snapshot is written:
    /// openraft may install one while it makes another, and the older must not replace the newer,
    /// whose entries are purged.
    stored: Mutex<Option<LogId>>,
}

/// A snapshot on disk.
#[derive(Serialize, Deserialize)]
pub(super) struct Stored {
    pub meta: SnapshotMeta,
    /// The state as [`LogState::encode`] writes it.
    pub state: Zeroizing<Vec<u8>>,
}

impl Shared {
    // A panic while the state was locked stops openraft, but readers can still use the state.
    fn read(&self) -> RwLockReadGuard<'_, Present> {
        self.present.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Present> {
        self.present.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn announce(&self) {
        let revision = revision(&self.read().state);
        self.revision.send_replace(revision);
    }

    async fn store(&self, snapshot: &Stored) -> Result<(), StoreError> {
        let mut stored = self.stored.lock().await;
        if snapshot.meta.last_log_id < *stored {
            return Ok(());
        }
        let put = self.database.put(SealedValue::Snapshot, snapshot)?;
        self.database.change(vec![put], Sync::Now).await?;
        *stored = snapshot.meta.last_log_id;
        Ok(())
    }
}

fn revision(state: &LogState) -> u64 {
    state.cluster().map_or(0, |cluster| cluster.revision())
}

/// Reads the state that this manager has applied, which may lag behind the leader's.
#[derive(Clone)]
pub struct StateReader {
    shared: Arc<Shared>,
}

impl StateReader {
    /// Passes the state to `read`. No command is applied meanwhile, so `read` must be quick.
    pub fn with<T>(&self, read: impl FnOnce(&LogState) -> T) -> T {
        read(&self.shared.read().state)
    }

    /// Announces changes of the state. The value is the revision, 0 without a cluster.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.revision.subscribe()
    }
}

/// The state machine of openraft.
pub struct Machine {
    shared: Arc<Shared>,
}

impl Machine {
    /// Starts with the last snapshot on disk.
    pub(super) fn load(database: Arc<Database>) -> Result<Self, StoreError> {
        let stored: Option<Stored> = database.get(SealedValue::Snapshot)?;
        let present = match stored {
            None => Present::default(),
            Some(Stored { meta, state }) => Present {
                state: decode(&state)?,
                last: meta.last_log_id,
                membership: meta.last_membership,
            },
        };
        let revision = watch::Sender::new(revision(&present.state));
        let shared = Arc::new(Shared {
            database,
            stored: Mutex::new(present.last),
            present: RwLock::new(present),
            revision,
        });
        Ok(Self { shared })
    }

    /// Writes a snapshot to disk, unless there is a newer one.
    #[cfg(test)]
    pub(super) async fn keep(&self, snapshot: Snapshot<RaftTypes>) -> Result<(), StoreError> {
        let stored = Stored {
            meta: snapshot.meta,
            state: snapshot.snapshot.into_inner().into(),
        };
        self.shared.store(&stored).await
    }

    pub fn reader(&self) -> StateReader {
        StateReader {
            shared: Arc::clone(&self.shared),
        }
    }
}

fn decode(bytes: &[u8]) -> Result<LogState, StoreError> {
    LogState::decode(bytes).map_err(|source| StoreError::Decode {
        place: SealedValue::Snapshot,
        source,
    })
}

impl RaftStateMachine<RaftTypes> for Machine {
    type SnapshotBuilder = SnapshotMaker;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        let present = self.shared.read();
        Ok((present.last, present.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResult>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut applied = Vec::new();
        {
            let mut present = self.shared.write();
            for Entry { log_id, payload } in entries {
                present.last = Some(log_id);
                applied.push(ApplyResult(match payload {
                    EntryPayload::Blank => None,
                    EntryPayload::Normal(Proposal { at, command }) => {
                        Some(present.state.apply(at, command))
                    }
                    EntryPayload::Membership(membership) => {
                        present.membership = Membership::new(Some(log_id), membership);
                        None
                    }
                }));
            }
        }
        self.shared.announce();
        Ok(applied)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotMaker {
        SnapshotMaker {
            shared: Arc::clone(&self.shared),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let subject = || ErrorSubject::Snapshot(Some(meta.signature()));
        let bytes = Zeroizing::new(snapshot.into_inner());
        // The snapshot is decoded before it is stored, because an invalid one must not replace the
        // one on disk.
        let state = decode(&bytes).reading(subject())?;
        let stored = Stored {
            meta: meta.clone(),
            state: bytes,
        };
        self.shared.store(&stored).await.writing(subject())?;
        *self.shared.write() = Present {
            state,
            last: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        self.shared.announce();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<RaftTypes>>, StorageError> {
        let stored: Option<Stored> = self
            .shared
            .database
            .get(SealedValue::Snapshot)
            .reading(ErrorSubject::Snapshot(None))?;
        Ok(stored.map(snapshot))
    }
}

fn snapshot(Stored { meta, mut state }: Stored) -> Snapshot<RaftTypes> {
    Snapshot {
        meta,
        snapshot: Box::new(Cursor::new(std::mem::take(&mut *state))),
    }
}

/// Makes a snapshot of the state at the moment when openraft asks.
pub struct SnapshotMaker {
    shared: Arc<Shared>,
}

impl RaftSnapshotBuilder<RaftTypes> for SnapshotMaker {
    async fn build_snapshot(&mut self) -> Result<Snapshot<RaftTypes>, StorageError> {
        let stored = {
            let present = self.shared.read();
            // Equal log ids give equal bytes, so the log id names the snapshot.
            let snapshot_id = match present.last {
                Some(last) => last.to_string(),
                None => "empty".to_owned(),
            };
            Stored {
                meta: SnapshotMeta {
                    last_log_id: present.last,
                    last_membership: present.membership.clone(),
                    snapshot_id,
                },
                state: present.state.encode(),
            }
        };
        let subject = ErrorSubject::Snapshot(Some(stored.meta.signature()));
        self.shared.store(&stored).await.writing(subject)?;
        Ok(snapshot(stored))
    }
}
