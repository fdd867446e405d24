//! API handlers that lock, unlock and back up the cluster state stored on this manager.

use std::{sync::Arc, time::Duration};

use overlay_api::{
    ApiError, Code,
    cluster::{AutolockRequest, Backup, UnlockKey, UnlockRequest},
    secret::Blob,
};
use overlay_cluster::{
    identity::unlock::{LockKind, UnlockError, UnlockKey as Key},
    replicated::backup::{Backup as SealedBackup, BackupKey},
};
use overlay_managers::ResealError;
use overlay_node_runtime::{
    ManagerState, NodeRuntime, StartError, api_errors as errors,
    cluster::autolock::{LockChange, LockChangeError},
};
use overlay_storage::manager::ManagerFilesError;

use super::manager_access::{manager_unavailable_error, require_manager};
use crate::agent::system::{now, rng};

/// How long a backup waits for a quorum before it uses the unconfirmed state.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles one API call about the state that this manager stores.
pub struct ManagerStateApi {
    pub(crate) runtime: Arc<NodeRuntime>,
}

impl ManagerStateApi {
    /// Unlocks this manager's stored state with the operator's unlock key, and starts Raft.
    pub(crate) async fn unlock(&self, request: UnlockRequest) -> Result<(), ApiError> {
        let runtime = &self.runtime;
        let key: Key = request
            .key
            .expose()
            .trim()
            .parse()
            .map_err(|error| ApiError::bad_request(&error))?;
        match runtime.manager.state() {
            ManagerState::Worker => return Err(ApiError::not_manager()),
            ManagerState::Running => {
                return Err(ApiError::new(
                    Code::Conflict,
                    "the manager state on this node is not locked",
                    "",
                ));
            }
            ManagerState::Locked => {}
        }
        runtime.unlock(&key).await.map_err(|error| match error {
            StartError::Manager(ManagerFilesError::Unlock(UnlockError::WrongKey { .. })) => {
                ApiError::from_error(Code::Forbidden, &error)
            }
            error => errors::from_start(&error),
        })
    }

    /// Returns the current setting, and the key that the next change of the lock will use.
    pub(crate) fn prepare_unlock_key(&self) -> Result<UnlockKey, ApiError> {
        let key = self.runtime.manager.prepare_unlock_key(&mut rng()?);
        Ok(UnlockKey {
            autolock: self.unlock_key()?.autolock,
            key: Some(key.to_text().into()),
        })
    }

    /// Replaces the unlock key and returns the new key, which cannot be retrieved again. The old
    /// key becomes invalid.
    pub(crate) async fn rotate_unlock_key(&self) -> Result<UnlockKey, ApiError> {
        self.change_lock(LockChange::Rotate).await
    }

    /// Enables or disables autolock. With autolock, an operator must unlock this manager after each
    /// start.
    pub(crate) async fn set_autolock(
        &self,
        AutolockRequest { enabled }: AutolockRequest,
    ) -> Result<UnlockKey, ApiError> {
        let change = if enabled {
            LockChange::Enable
        } else {
            LockChange::Disable
        };
        self.change_lock(change).await
    }

    async fn change_lock(&self, change: LockChange) -> Result<UnlockKey, ApiError> {
        let mut rng = rng()?;
        let changed = self.runtime.manager.change_lock(change, &mut rng).await;
        let key = changed.map_err(|error| match error {
            LockChangeError::NotRunning => manager_unavailable_error(&self.runtime),
            LockChangeError::Files(ManagerFilesError::NoAutolock) => ApiError::conflict(&error),
            LockChangeError::Reseal(ResealError::Etcd(_)) => {
                ApiError::from_error(Code::NoQuorum, &error)
            }
            error => errors::internal(&error),
        })?;
        self.runtime.persist_sealed_secrets().await;
        Ok(UnlockKey {
            autolock: change != LockChange::Disable,
            key: key.map(|key| key.to_text().into()),
        })
    }

    /// Reports whether autolock is enabled. The unlock key is not stored, so it cannot be returned.
    pub(crate) fn unlock_key(&self) -> Result<UnlockKey, ApiError> {
        let runtime = &self.runtime;
        if runtime.manager.state() == ManagerState::Worker {
            return Err(ApiError::not_manager());
        }
        let lock = runtime
            .manager
            .files
            .lock_kind()
            .map_err(|error| errors::internal(&error))?;
        Ok(UnlockKey {
            autolock: lock == LockKind::Unlock,
            key: None,
        })
    }

    /// Returns the cluster state, encrypted with a new backup key that cannot be retrieved again.
    /// Without a quorum, the backup is marked as unconfirmed.
    pub(crate) async fn backup(&self) -> Result<Backup, ApiError> {
        let runtime = &self.runtime;
        let is_unconfirmed = runtime.confirm_state(QUORUM_TIMEOUT).await.is_err();
        let manager = require_manager(runtime)?;
        let state = manager.state();
        let (now, mut rng) = (now()?, rng()?);
        let key = BackupKey::generate(&mut rng);
        let text = key.to_text();
        let seal = move || SealedBackup::seal(&state, now, is_unconfirmed, &key, &mut rng);
        let sealed = tokio::task::spawn_blocking(seal).await;
        let sealed = sealed.map_err(|error| errors::internal(&error))?;
        Ok(Backup {
            backup: Blob(sealed.map_err(|error| errors::internal(&error))?),
            key: text.into(),
        })
    }
}
