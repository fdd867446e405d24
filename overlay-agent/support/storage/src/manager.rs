//! The files that only a manager has: the encrypted Raft store, and the locked data key that
//! encrypts it.
//!
//! The data key is locked (encrypted) with a disk key in the same directory or, with autolock, with
//! an unlock key that the operator holds. A new unlock key comes with a new data key. [`Staging`]
//! replaces the key and the files that it encrypts together, so after a crash either the old or the
//! new lock opens the state. An unused disk key is removed at the next start.
//!
//! The caller must serialize changes of the lock.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use overlay_cluster::{
    id::ClusterId,
    identity::unlock::{DataKey, DiskKey, LockKey, LockKind, LockedKey, UnlockError, UnlockKey},
};
use overlay_primitives::{diagnostic::REMEDY, secret::Secret};
use rand::CryptoRng;
use rustix::process::geteuid;
use zeroize::Zeroizing;

use super::{
    StateError, atomic_file, log_watermark::LogWatermarkFile, private_file, staging::Staging,
};

const DIRECTORY: &str = "cluster/manager";
/// The directory that holds the previous manager files while a backup is being restored.
const PREVIOUS_DIRECTORY: &str = "cluster/manager.before";
const LOCKED_KEY: &str = "data.key";
const DISK_KEY: &str = "disk.key";
const STORE: &str = "store.redb";
/// A file that records the cluster incarnation of the state in its directory. Release 0.6 writes it
/// only to the stash.
const INCARNATION: &str = "incarnation";

const REJOIN_REMEDY: &str = "restore it from a backup of this host, or remove this manager from the cluster and join \
     again";

/// An error from opening or changing a manager's files.
#[derive(Debug, thiserror::Error)]
pub enum ManagerFilesError {
    #[error(transparent)]
    State(#[from] StateError),
    /// The key is wrong, or the file is damaged.
    #[error(transparent)]
    Unlock(#[from] UnlockError),
    /// This host has no manager state.
    #[error("this node is not a manager: {} does not exist", path.display())]
    NotManager { path: PathBuf },
    /// The host already has a data key. Replacing it would make the encrypted state unreadable.
    #[error(
        "{} already contains the key for a manager's state{REMEDY}leave the cluster first", path.display()
    )]
    Exists { path: PathBuf },
    /// The store exists, but the data key needed to decrypt it is missing.
    #[error(
        "{} contains a manager's state, but its key is missing{REMEDY}restore {LOCKED_KEY} to \
         the same directory, or remove the store if it is not needed", path.display()
    )]
    StoreWithoutKey { path: PathBuf },
    /// There is no unlock key to change, because autolock is off.
    #[error(
        "autolock is disabled on this manager, so it has no unlock key{REMEDY}enable autolock \
         first"
    )]
    NoAutolock,
}

/// Access to a manager's data key, Raft store and watermark on disk.
#[derive(Debug)]
pub struct ManagerFiles {
    directory: PathBuf,
    previous_directory: PathBuf,
    /// Records how far the Raft log has advanced.
    pub watermark: LogWatermarkFile,
    pub cluster: ClusterId,
}

/// The result of opening a manager's data key at startup.
#[derive(Debug)]
pub enum ManagerKey {
    /// The data key was unlocked with the disk key.
    Open(DataKey),
    /// Autolock is on, so the operator must supply the unlock key.
    Locked,
}

/// The keys that were generated for a new manager.
#[derive(Debug)]
pub struct CreatedKeys {
    pub key: DataKey,
    /// The unlock key for the operator, if autolock is on.
    pub unlock_key: Option<UnlockKey>,
}

impl ManagerFiles {
    pub fn new(state_dir: &Path, cluster: ClusterId) -> Self {
        Self {
            directory: state_dir.join(DIRECTORY),
            previous_directory: state_dir.join(PREVIOUS_DIRECTORY),
            watermark: LogWatermarkFile::new(state_dir),
            cluster,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Returns the path of the store, which contains the Raft log and the cluster state.
    pub fn store_path(&self) -> PathBuf {
        self.path(STORE)
    }

    /// Returns whether this host has manager state, whether locked or not.
    pub fn exists(&self) -> Result<bool, ManagerFilesError> {
        Ok(self.locked_key()?.is_some())
    }

    /// Returns whether the data key is locked with the disk key or with an unlock key.
    pub fn lock_kind(&self) -> Result<LockKind, ManagerFilesError> {
        Ok(self.require_locked_key()?.lock())
    }

    /// Creates the data key of a new manager and locks it.
    pub fn create(
        &self,
        lock: LockKind,
        rng: &mut impl CryptoRng,
    ) -> Result<CreatedKeys, ManagerFilesError> {
        if self.exists()? {
            let path = self.path(LOCKED_KEY);
            return Err(ManagerFilesError::Exists { path });
        }
        let path = self.store_path();
        if fs::exists(&path).map_err(StateError::io("read the metadata of", &path))? {
            return Err(ManagerFilesError::StoreWithoutKey { path });
        }
        atomic_file::create_directory(&self.directory)?;
        self.check_directory()?;
        let key = DataKey::generate(rng);
        let unlock_key = self.relock(&key, lock, rng)?;
        Ok(CreatedKeys { key, unlock_key })
    }

    /// Unlocks the data key with the disk key, or returns [`ManagerKey::Locked`] if autolock is on.
    pub fn open(&self) -> Result<ManagerKey, ManagerFilesError> {
        let locked = self.require_locked_key()?;
        self.check_directory()?;
        self.finish_key_change()?;
        match locked.lock() {
            LockKind::Unlock => Ok(ManagerKey::Locked),
            LockKind::Disk => {
                let key = self.disk_key()?;
                Ok(ManagerKey::Open(
                    locked.unlock(LockKey::Disk(&key), self.cluster)?,
                ))
            }
        }
    }

    /// Unlocks the data key with the operator's unlock key.
    pub fn unlock(&self, key: &UnlockKey) -> Result<DataKey, ManagerFilesError> {
        Ok(self
            .require_locked_key()?
            .unlock(LockKey::Unlock(key), self.cluster)?)
    }

    /// Locks the data key `key` with a disk key.
    pub fn disable_autolock(
        &self,
        key: &DataKey,
        rng: &mut impl CryptoRng,
    ) -> Result<(), ManagerFilesError> {
        if self.lock_kind()? == LockKind::Unlock {
            self.relock(key, LockKind::Disk, rng)?;
        }
        Ok(())
    }

    /// Generates the successor of the data key `current`, locked with `unlock`. The caller stages
    /// the re-encrypted files, commits them, and calls [`Self::finish_key_change`].
    pub fn stage_data_key(
        &self,
        current: &DataKey,
        unlock: &UnlockKey,
        rng: &mut impl CryptoRng,
    ) -> Result<(DataKey, Staging), ManagerFilesError> {
        let (next, staging) = (DataKey::generate(rng), Staging::new(self.path(LOCKED_KEY)));
        self.watermark.add_key(current, &next)?;
        let locked = LockedKey::new(&next, LockKey::Unlock(unlock), self.cluster, rng);
        staging.begin(&locked.to_bytes())?;
        Ok((next, staging))
    }

    /// Completes or discards a staged change of the data key, and removes an unused disk key.
    pub fn finish_key_change(&self) -> Result<(), ManagerFilesError> {
        Staging::new(self.path(LOCKED_KEY)).finish()?;
        if self.lock_kind()? == LockKind::Unlock {
            atomic_file::remove(&self.path(DISK_KEY))?;
        }
        Ok(())
    }

    /// Removes a manager's files without needing to know their cluster ID.
    pub fn remove(state_dir: &Path) -> Result<(), ManagerFilesError> {
        Self::new(state_dir, ClusterId::from_bytes([0; 16])).clear()
    }

    /// Removes the store before its keys, so that an interrupted removal can be repeated.
    pub fn clear(&self) -> Result<(), ManagerFilesError> {
        self.remove_stash()?;
        remove_all(&self.directory)?;
        Ok(self.watermark.remove()?)
    }

    /// Returns the cluster incarnation of the manager's files, if it was recorded.
    pub fn incarnation(&self) -> Result<Option<u32>, ManagerFilesError> {
        let bytes = private_file::read(&self.path(INCARNATION))?;
        Ok(bytes.and_then(|bytes| str::from_utf8(&bytes).ok()?.parse().ok()))
    }

    /// Records the cluster incarnation of the manager's files. Does nothing if there are none.
    pub fn record_incarnation(&self, incarnation: u32) -> Result<(), ManagerFilesError> {
        if self.directory.exists() {
            let text = incarnation.to_string();
            atomic_file::replace(&self.path(INCARNATION), text.as_bytes())?;
        }
        Ok(())
    }

    /// Removes a watermark whose Raft log was deleted. Only a worker may do this.
    pub fn remove_orphaned_watermark(&self) -> Result<(), ManagerFilesError> {
        if !self.directory.exists() && self.watermark.read()?.is_some() {
            self.watermark.remove()?;
        }
        Ok(())
    }

    /// Moves the manager's files to a stash directory, to make room for the state restored from a
    /// backup. `incarnation` is the cluster incarnation of the moved files. [`Self::restore_stash`]
    /// undoes the move.
    pub fn stash(&self, incarnation: u32) -> Result<(), ManagerFilesError> {
        self.remove_stash()?;
        // A worker gets an empty stash, so that a failed restore leaves no Raft store there either.
        atomic_file::create_directory(&self.directory)?;
        self.record_incarnation(incarnation)?;
        fs::rename(&self.directory, &self.previous_directory)
            .map_err(StateError::io("rename", &self.directory))?;
        Ok(())
    }

    /// Moves the stashed state back if it belongs to `incarnation`, the node's current incarnation.
    /// This is the case after a backup restore has failed or was interrupted.
    pub fn restore_stash(&self, incarnation: u32) -> Result<(), ManagerFilesError> {
        let stashed = private_file::read(&self.previous_directory.join(INCARNATION))?;
        if stashed.is_some_and(|stashed| *stashed == *incarnation.to_string().as_bytes()) {
            remove_all(&self.directory)?;
            let lacks = |name| matches!(fs::exists(self.previous_directory.join(name)), Ok(false));
            let was_worker = lacks(LOCKED_KEY) && lacks(STORE);
            if was_worker {
                return self.remove_stash();
            }
            fs::rename(&self.previous_directory, &self.directory)
                .map_err(StateError::io("rename", &self.previous_directory))?;
        }
        Ok(())
    }

    /// Deletes the state that [`Self::stash`] moved aside.
    pub fn remove_stash(&self) -> Result<(), ManagerFilesError> {
        Ok(remove_all(&self.previous_directory)?)
    }

    fn relock(
        &self,
        data: &DataKey,
        lock: LockKind,
        rng: &mut impl CryptoRng,
    ) -> Result<Option<UnlockKey>, ManagerFilesError> {
        let write = |key: LockKey<'_>, rng: &mut _| {
            let locked = LockedKey::new(data, key, self.cluster, rng);
            atomic_file::replace(&self.path(LOCKED_KEY), &locked.to_bytes())
        };
        match lock {
            LockKind::Disk => {
                // Persist the disk key before locking the data key with it.
                let key = DiskKey::generate(rng);
                atomic_file::replace(&self.path(DISK_KEY), key.secret().expose())?;
                write(LockKey::Disk(&key), rng)?;
                Ok(None)
            }
            LockKind::Unlock => {
                let key = UnlockKey::generate(rng);
                write(LockKey::Unlock(&key), rng)?;
                atomic_file::remove(&self.path(DISK_KEY))?;
                Ok(Some(key))
            }
        }
    }

    fn locked_key(&self) -> Result<Option<LockedKey>, ManagerFilesError> {
        private_file::read(&self.path(LOCKED_KEY))?
            .map(|bytes| LockedKey::from_bytes(&bytes).map_err(Into::into))
            .transpose()
    }

    fn require_locked_key(&self) -> Result<LockedKey, ManagerFilesError> {
        self.locked_key()?
            .ok_or_else(|| ManagerFilesError::NotManager {
                path: self.path(LOCKED_KEY),
            })
    }

    fn disk_key(&self) -> Result<DiskKey, ManagerFilesError> {
        let path = self.path(DISK_KEY);
        let content = |reason| StateError::content(&path, reason, REJOIN_REMEDY);
        let bytes = private_file::read(&path)?.ok_or_else(|| content("the file does not exist"))?;
        let key: [u8; Secret::LEN] = bytes
            .as_slice()
            .try_into()
            .map_err(|_| content("the file is not a valid key because it has the wrong length"))?;
        let key = Zeroizing::new(key);
        Ok(DiskKey::new(Secret::new(*key)))
    }

    /// Checks that the directory belongs to this process's user and is inaccessible to other users.
    fn check_directory(&self) -> Result<(), StateError> {
        let path = &self.directory;
        let metadata =
            fs::symlink_metadata(path).map_err(StateError::io("read the metadata of", path))?;
        let (owner, mode) = (metadata.uid(), metadata.mode() & 0o7777);
        if !metadata.is_dir() || owner != geteuid().as_raw() || mode & 0o077 != 0 {
            return Err(StateError::content(
                path,
                format!("other users can access the directory (owner {owner}, mode {mode:04o})"),
                "run `chown root:root` and `chmod 700` on it, and treat the keys in it as \
                 compromised",
            ));
        }
        Ok(())
    }
}

/// Removes the files of a manager and their directory.
fn remove_all(directory: &Path) -> Result<(), StateError> {
    for name in [STORE, LOCKED_KEY, DISK_KEY] {
        atomic_file::remove(&directory.join(name))?;
    }
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StateError::io("remove", directory)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use overlay_control::testing::rng;

    use super::*;
    use crate::atomic_file::testing::Directory;

    const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

    fn manager(directory: &Directory) -> ManagerFiles {
        ManagerFiles::new(directory.path(), CLUSTER)
    }

    fn open(manager: &ManagerFiles) -> DataKey {
        match manager.open().unwrap() {
            ManagerKey::Open(key) => key,
            ManagerKey::Locked => panic!("the data key is locked"),
        }
    }

    fn is_locked(manager: &ManagerFiles) -> bool {
        matches!(manager.open(), Ok(ManagerKey::Locked))
    }

    #[test]
    fn disk_key_unlocks_manager_without_operator() {
        let directory = Directory::new();
        let manager = manager(&directory);
        assert!(!manager.exists().unwrap());
        assert!(matches!(
            manager.open(),
            Err(ManagerFilesError::NotManager { .. })
        ));
        let created = manager.create(LockKind::Disk, &mut rng(1)).unwrap();
        assert_eq!(created.unlock_key, None);
        assert_eq!(open(&manager), created.key);
        for name in [LOCKED_KEY, DISK_KEY] {
            let mode = fs::metadata(manager.path(name)).unwrap().mode();
            assert_eq!(mode & 0o7777, 0o600, "{name}");
        }
        let mode = fs::metadata(&manager.directory).unwrap().mode();
        assert_eq!(mode & 0o7777, 0o700);
        // The data key cannot be unlocked under a different cluster ID.
        let other = ManagerFiles::new(directory.path(), ClusterId::from_bytes([8; 16]));
        assert!(matches!(other.open(), Err(ManagerFilesError::Unlock(_))));
    }

    /// Removal must work without the cluster ID, which is unknown if the node's other files are
    /// damaged.
    #[test]
    fn removing_manager_files_deletes_current_and_stashed_state() {
        let directory = Directory::new();
        let manager = manager(&directory);
        manager.create(LockKind::Disk, &mut rng(1)).unwrap();
        fs::write(manager.store_path(), "sealed").unwrap();
        manager.stash(0).unwrap();
        manager.create(LockKind::Disk, &mut rng(2)).unwrap();
        ManagerFiles::remove(directory.path()).unwrap();
        assert!(!manager.directory.exists() && !manager.previous_directory.exists());
    }

    #[test]
    fn stashed_manager_state_is_restored_only_for_same_cluster_incarnation() {
        let directory = Directory::new();
        let manager = manager(&directory);
        let before = manager.create(LockKind::Disk, &mut rng(1)).unwrap().key;
        manager.stash(3).unwrap();
        let after = manager.create(LockKind::Disk, &mut rng(2)).unwrap().key;
        manager.restore_stash(4).unwrap();
        assert_eq!(open(&manager), after);
        manager.restore_stash(3).unwrap();
        assert_eq!(open(&manager), before);
    }

    #[test]
    fn failed_restore_on_a_worker_leaves_no_manager_files() {
        let directory = Directory::new();
        let manager = manager(&directory);
        manager.stash(3).unwrap();
        manager.create(LockKind::Disk, &mut rng(1)).unwrap();
        fs::write(manager.store_path(), "sealed").unwrap();
        manager.restore_stash(3).unwrap();
        assert!(!manager.directory.exists() && !manager.previous_directory.exists());
    }

    #[test]
    fn autolock_requires_unlock_key() {
        let directory = Directory::new();
        let manager = manager(&directory);
        let created = manager.create(LockKind::Unlock, &mut rng(1)).unwrap();
        let key = created.unlock_key.unwrap();
        assert!(is_locked(&manager));
        assert!(!manager.path(DISK_KEY).exists());
        assert_eq!(manager.unlock(&key).unwrap(), created.key);
        let wrong = manager.unlock(&UnlockKey::generate(&mut rng(9)));
        assert!(matches!(
            wrong,
            Err(ManagerFilesError::Unlock(UnlockError::WrongKey { .. }))
        ));
        manager.disable_autolock(&created.key, &mut rng(2)).unwrap();
        assert_eq!(open(&manager), created.key);
    }

    #[test]
    fn data_key_and_store_match_after_a_crash_while_toggling_autolock() {
        let directory = Directory::new();
        let manager = manager(&directory);
        let old = manager.create(LockKind::Disk, &mut rng(1)).unwrap().key;
        let (store, unlock) = (manager.store_path(), UnlockKey::generate(&mut rng(2)));
        fs::write(&store, "old").unwrap();
        let stage = |seed| {
            let (new, staging) = manager
                .stage_data_key(&old, &unlock, &mut rng(seed))
                .unwrap();
            fs::write(staging.path_for(&store), "new").unwrap();
            (new, staging)
        };
        stage(3);
        assert_eq!(open(&manager), old);
        assert_eq!(fs::read(&store).unwrap(), b"old");

        let (new, staging) = stage(4);
        staging.commit().unwrap();
        assert!(is_locked(&manager) && !manager.path(DISK_KEY).exists());
        assert!(manager.unlock(&unlock).unwrap() == new && new != old);
        assert_eq!(fs::read(&store).unwrap(), b"new");
        // Simulate a crash while autolock was being turned off, after only the new disk key was
        // written.
        atomic_file::replace(&manager.path(DISK_KEY), &[5; 32]).unwrap();
        assert!(is_locked(&manager));
    }

    #[test]
    fn creating_manager_data_key_rejects_existing_key_or_store_without_key() {
        let directory = Directory::new();
        let manager = manager(&directory);
        let data = manager.create(LockKind::Disk, &mut rng(1)).unwrap().key;
        assert!(matches!(
            manager.create(LockKind::Disk, &mut rng(2)),
            Err(ManagerFilesError::Exists { .. })
        ));
        assert_eq!(open(&manager), data);
        atomic_file::replace(&manager.store_path(), b"sealed").unwrap();
        atomic_file::remove(&manager.path(LOCKED_KEY)).unwrap();
        assert!(matches!(
            manager.create(LockKind::Disk, &mut rng(2)),
            Err(ManagerFilesError::StoreWithoutKey { .. })
        ));
        manager.clear().unwrap();
        manager.clear().unwrap();
        manager.create(LockKind::Disk, &mut rng(2)).unwrap();
    }

    #[test]
    fn insecure_or_corrupt_key_files_are_rejected() {
        let directory = Directory::new();
        let manager = manager(&directory);
        manager.create(LockKind::Disk, &mut rng(1)).unwrap();
        let set = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        for name in [LOCKED_KEY, DISK_KEY] {
            set(&manager.path(name), 0o640);
            assert!(manager.open().is_err(), "{name}");
            set(&manager.path(name), 0o600);
        }
        set(&manager.directory, 0o770);
        let error = manager.open().unwrap_err().to_string();
        assert!(error.contains("chmod 700"), "{error}");
        set(&manager.directory, 0o700);
        atomic_file::replace(&manager.path(DISK_KEY), b"short").unwrap();
        let error = manager.open().unwrap_err().to_string();
        assert!(error.contains("wrong length"), "{error}");
        atomic_file::remove(&manager.path(DISK_KEY)).unwrap();
        let error = manager.open().unwrap_err().to_string();
        assert!(error.contains("the file does not exist"), "{error}");
    }
}
