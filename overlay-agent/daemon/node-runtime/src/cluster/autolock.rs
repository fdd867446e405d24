//! Changes the lock of a running manager's state. Each new unlock key comes with a new data key.

use std::{sync::Arc, time::Duration};

use overlay_cluster::identity::unlock::{LockKind, UnlockKey};
use overlay_managers::{ResealError, store::seal::ManagerSeal};
use overlay_storage::manager::ManagerFilesError;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::manager::ManagerRole;

/// The time within which a change must start to use a prepared unlock key.
const PREPARED_KEY_LIFETIME: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockChange {
    Enable,
    Disable,
    Rotate,
}

/// Why the lock is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum LockChangeError {
    #[error("this node is not running as a manager")]
    NotRunning,
    #[error(transparent)]
    Files(#[from] ManagerFilesError),
    #[error(transparent)]
    Reseal(#[from] ResealError),
}

impl ManagerRole {
    /// Generates the unlock key for the next [`Self::change_lock`]. An operator who has the key in
    /// advance can unlock a manager that crashed before it responded.
    pub fn prepare_unlock_key(&self, rng: &mut StdRng) -> UnlockKey {
        let key = UnlockKey::generate(rng);
        let prepared = Some((key.clone(), Instant::now()));
        *self.prepared_key.lock() = prepared;
        key
    }

    /// Applies `change`, and returns the new unlock key if there is one. The caller must not cancel
    /// the future.
    pub async fn change_lock(
        self: &Arc<Self>,
        change: LockChange,
        rng: &mut StdRng,
    ) -> Result<Option<UnlockKey>, LockChangeError> {
        let prepared = self.prepared_key.lock().take();
        let prepared = prepared.filter(|(_, at)| at.elapsed() < PREPARED_KEY_LIFETIME);
        let _guard = self.transition_lock.lock().await;
        let running = self.cluster_manager().zip(self.seal());
        let (manager, seal) = running.ok_or(LockChangeError::NotRunning)?;
        match (change, self.files.lock_kind()?) {
            (LockChange::Disable, _) => {
                self.files.disable_autolock(&seal.key(), rng)?;
                return Ok(None);
            }
            (LockChange::Enable, LockKind::Unlock) => return Ok(None),
            (LockChange::Rotate, LockKind::Disk) => {
                return Err(ManagerFilesError::NoAutolock.into());
            }
            (LockChange::Enable, LockKind::Disk) | (LockChange::Rotate, LockKind::Unlock) => {}
        }
        let unlock = prepared.map_or_else(|| UnlockKey::generate(rng), |(key, _)| key);
        let (key, staging) = self.files.stage_data_key(&seal.key(), &unlock, rng)?;
        let next = ManagerSeal::new(&key, self.files.cluster);
        let role = self.clone();
        let on_commit = move || {
            seal.replace_key(key);
            role.finish_key_change();
        };
        let resealed = manager.reseal(staging, Arc::new(next), on_commit).await;
        resealed.inspect_err(|_| self.finish_key_change())?;
        tracing::info!("re-encrypted the manager state with a new data key");
        Ok(Some(unlock))
    }

    /// Only logs a failure, because the commit has already decided which key is valid.
    fn finish_key_change(&self) {
        if let Err(error) = self.files.finish_key_change() {
            tracing::error!(%error, "failed to clean up after a change of the data key; check the disk and restart the agent");
        }
    }
}
