//! The Raft state machine: holds the cluster state in memory, applies committed log entries to it,
//! and builds and installs snapshots.

use std::{io::Cursor, sync::Arc};

use openraft::{
    EntryPayload, ErrorSubject, OptionalSend, RaftSnapshotBuilder, Snapshot,
    storage::RaftStateMachine,
};
use overlay_cluster::replicated::{state::LogState, store::StoreRow};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use zeroize::Zeroizing;

use super::{
    ApplyResult, Entry, LogId, Membership, Proposal, RaftTypes, SnapshotMeta, StorageError,
    database::{Database, StoreChange, SyncMode},
    error::{StorageResultExt as _, StoreError},
    seal::ValueName,
};

/// The cluster state, with the last applied log ID and the Raft membership at that point.
#[derive(Debug, Clone, Default)]
struct AppliedState {
    state: LogState,
    last_applied: Option<LogId>,
    membership: Membership,
}

/// The applied state, which [`StateReader`]s share with its only writer.
#[derive(Default)]
struct Published {
    applied: RwLock<AppliedState>,
    /// Publishes the revision of the cluster state after each change.
    revision: watch::Sender<u64>,
}

struct Shared {
    database: Arc<Database>,
    published: Arc<Published>,
    /// ID of the last log entry in the snapshot on disk.
    ///
    /// The lock is held while a snapshot is written, because openraft may install one snapshot
    /// while it builds another. The older snapshot must not replace the newer one, whose log
    /// entries are purged.
    last_snapshot: Mutex<Option<LogId>>,
}

/// The on-disk form of a Raft snapshot.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredSnapshot {
    pub meta: SnapshotMeta,
    /// The cluster state, serialized with [`LogState::encode`].
    pub state: Zeroizing<Vec<u8>>,
}

impl Published {
    fn notify_change(&self) {
        let revision = revision(&self.applied.read().state);
        self.revision.send_replace(revision);
    }
}

impl Shared {
    async fn save_snapshot(&self, snapshot: &StoredSnapshot) -> Result<(), StoreError> {
        let mut stored = self.last_snapshot.lock().await;
        if snapshot.meta.last_log_id < *stored {
            return Ok(());
        }
        let put = StoreChange::put(ValueName::Snapshot, snapshot);
        self.database.commit(vec![put], SyncMode::Immediate).await?;
        *stored = snapshot.meta.last_log_id;
        Ok(())
    }
}

fn revision(state: &LogState) -> u64 {
    state.cluster().map_or(0, |cluster| cluster.revision())
}

/// Read access to the cluster state that this manager has applied. It may lag behind the leader's.
#[derive(Clone)]
pub struct StateReader {
    published: Arc<Published>,
}

impl StateReader {
    /// Calls `read` with the cluster state under a read lock. No command can be applied meanwhile,
    /// so `read` must be quick.
    pub fn with<T>(&self, read: impl FnOnce(&LogState) -> T) -> T {
        read(&self.published.applied.read().state)
    }

    /// Subscribes to changes of the cluster state. The value is the revision, or 0 before the
    /// cluster is initialized.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.published.revision.subscribe()
    }
}

/// Holds the cluster state of a manager whose log is not in the Raft store.
#[derive(Default)]
pub struct StateWriter {
    published: Arc<Published>,
}

impl StateWriter {
    pub fn reader(&self) -> StateReader {
        StateReader {
            published: Arc::clone(&self.published),
        }
    }

    /// Changes the state and notifies the readers.
    pub fn update<T>(&self, change: impl FnOnce(&mut LogState) -> T) -> T {
        let result = change(&mut self.published.applied.write().state);
        self.published.notify_change();
        result
    }
}

/// Implements openraft's [`RaftStateMachine`] for the cluster state.
pub struct StateMachine {
    shared: Arc<Shared>,
}

impl StateMachine {
    /// Loads the state from the snapshot on disk, or starts with an empty state if there is none.
    pub(super) fn load(database: Arc<Database>) -> Result<Self, StoreError> {
        let stored: Option<StoredSnapshot> = database.get(ValueName::Snapshot)?;
        let current = match stored {
            None => AppliedState::default(),
            Some(StoredSnapshot { meta, state }) => AppliedState {
                state: decode(&state)?,
                last_applied: meta.last_log_id,
                membership: meta.last_membership,
            },
        };
        let revision = watch::Sender::new(revision(&current.state));
        let shared = Arc::new(Shared {
            database,
            last_snapshot: Mutex::new(current.last_applied),
            published: Arc::new(Published {
                applied: RwLock::new(current),
                revision,
            }),
        });
        Ok(Self { shared })
    }

    /// Writes a snapshot to disk, unless there is a newer one.
    #[cfg(test)]
    pub(super) async fn save_snapshot(
        &self,
        snapshot: Snapshot<RaftTypes>,
    ) -> Result<(), StoreError> {
        let stored = StoredSnapshot {
            meta: snapshot.meta,
            state: snapshot.snapshot.into_inner().into(),
        };
        self.shared.save_snapshot(&stored).await
    }

    pub fn reader(&self) -> StateReader {
        StateReader {
            published: Arc::clone(&self.shared.published),
        }
    }
}

fn decode(bytes: &[u8]) -> Result<LogState, StoreError> {
    LogState::decode(bytes).map_err(|source| StoreError::Decode {
        name: ValueName::Snapshot,
        source,
    })
}

impl RaftStateMachine<RaftTypes> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        let current = self.shared.published.applied.read();
        Ok((current.last_applied, current.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResult>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut applied = Vec::new();
        {
            let mut current = self.shared.published.applied.write();
            for Entry { log_id, payload } in entries {
                current.last_applied = Some(log_id);
                applied.push(ApplyResult(match payload {
                    EntryPayload::Blank => None,
                    // After a move to etcd, this state must stay equal to the copy in etcd.
                    EntryPayload::Normal(_) if StoreRow::of(&current.state).etcd.is_some() => None,
                    EntryPayload::Normal(Proposal { at, command }) => {
                        Some(current.state.apply(at, command))
                    }
                    EntryPayload::Membership(membership) => {
                        current.membership = Membership::new(Some(log_id), membership);
                        None
                    }
                }));
            }
        }
        self.shared.published.notify_change();
        Ok(applied)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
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
        // Decode the snapshot before storing it, because an invalid snapshot must not replace the
        // one on disk.
        let state = decode(&bytes).map_read_err(subject())?;
        let stored = StoredSnapshot {
            meta: meta.clone(),
            state: bytes,
        };
        self.shared
            .save_snapshot(&stored)
            .await
            .map_write_err(subject())?;
        *self.shared.published.applied.write() = AppliedState {
            state,
            last_applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        self.shared.published.notify_change();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<RaftTypes>>, StorageError> {
        let stored: Option<StoredSnapshot> = self
            .shared
            .database
            .get(ValueName::Snapshot)
            .map_read_err(ErrorSubject::Snapshot(None))?;
        Ok(stored.map(to_raft_snapshot))
    }
}

fn to_raft_snapshot(StoredSnapshot { meta, mut state }: StoredSnapshot) -> Snapshot<RaftTypes> {
    Snapshot {
        meta,
        snapshot: Box::new(Cursor::new(std::mem::take(&mut *state))),
    }
}

/// Builds and persists a snapshot of the current cluster state when openraft requests one.
pub struct SnapshotBuilder {
    shared: Arc<Shared>,
}

impl RaftSnapshotBuilder<RaftTypes> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<RaftTypes>, StorageError> {
        let stored = {
            let current = self.shared.published.applied.read();
            // Snapshots with the same last log ID are identical, so that ID serves as the snapshot
            // ID.
            let snapshot_id = match current.last_applied {
                Some(last) => last.to_string(),
                None => "empty".to_owned(),
            };
            StoredSnapshot {
                meta: SnapshotMeta {
                    last_log_id: current.last_applied,
                    last_membership: current.membership.clone(),
                    snapshot_id,
                },
                state: current.state.encode(),
            }
        };
        let subject = ErrorSubject::Snapshot(Some(stored.meta.signature()));
        self.shared
            .save_snapshot(&stored)
            .await
            .map_write_err(subject)?;
        Ok(to_raft_snapshot(stored))
    }
}
