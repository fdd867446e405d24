//! Re-encrypts the files of a running manager with a new data key.

use std::sync::Arc;

use overlay_primitives::diagnostic::REMEDY;
use overlay_storage::{StateError, staging::Staging};

use super::{
    ClusterManager, Inner,
    etcd::{Fault, key_file},
    moves::prepared_path,
};
use crate::store::{Database, StoreError, seal::Seal};

/// Why a manager keeps its old data key.
#[derive(Debug, thiserror::Error)]
pub enum ResealError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Etcd(#[from] Fault),
    #[error("Raft has stopped on this manager{REMEDY}check `overlay status`, and try again")]
    Stopped,
}

impl ClusterManager {
    /// Writes this manager's files to `staging`, encrypted with `next`, and commits them. Then calls
    /// `on_commit`, which must switch the manager's seal to the key of `next` and finish `staging`.
    /// The caller must not cancel the future.
    pub async fn reseal(
        &self,
        staging: Staging,
        next: Arc<dyn Seal>,
        on_commit: impl FnOnce() + Send + 'static,
    ) -> Result<(), ResealError> {
        // A move to another store writes encrypted files under this lock.
        let _no_move = self.0.voter_change_lock.lock().await;
        let inner = self.0.clone();
        let work = async {
            let work = move || inner.reseal_files(&staging, next, on_commit);
            tokio::task::spawn_blocking(work)
                .await
                .map_err(StoreError::from)?
        };
        let Some(log) = self.etcd() else {
            return work.await;
        };
        // The old data key reveals the store key. Replacing that first ensures that no crash leaves
        // a new unlock key with an exposed store key.
        log.rotate_store_key().await?;
        log.while_paused(work).await?;
        // Deleted disk blocks may still hold that store key under the old data key.
        if let Err(error) = log.rotate_store_key().await {
            tracing::warn!(%error, "failed to replace the store key after the data key; run `overlay store rotate-key`");
        }
        // Let the other managers fetch the store key, because a restart locks this manager.
        tokio::time::sleep(self.0.context.setup.timing.tick * 2).await;
        Ok(())
    }
}

impl Inner {
    fn reseal_files(
        &self,
        staging: &Staging,
        next: Arc<dyn Seal>,
        on_commit: impl FnOnce(),
    ) -> Result<(), ResealError> {
        // During a move, a manager has the files of both kinds of store.
        let setup = &self.context.setup;
        let keys = key_file::read(setup);
        if !keys.is_empty() {
            key_file::write_to(
                &staging.path_for(&key_file::path(&setup.store)),
                &*next,
                &keys,
            )?;
        }
        let commit = || {
            staging.commit()?;
            on_commit();
            Ok(())
        };
        let prepared = prepared_path(&setup.store);
        match self.raft() {
            Some(log) => {
                let database = log.database.upgrade().ok_or(ResealError::Stopped)?;
                database.reseal(&staging.path_for(&setup.store), next, commit)
            }
            None if prepared.exists() => {
                let database = Database::open(&prepared, setup.seal.clone())?;
                database.reseal(&staging.path_for(&prepared), next, commit)
            }
            None => commit(),
        }
    }
}
