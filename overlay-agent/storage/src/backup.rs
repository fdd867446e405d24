//! Reads and writes backup files. [`overlay_cluster::replicated::backup`] describes the format.

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    path::Path,
};

use overlay_cluster::{
    id::ClusterId,
    replicated::{
        backup::{Backup, BackupError, BackupKey, MAX_LEN},
        state::LogState,
    },
};
use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};
use rand::CryptoRng;
use rustix::{
    fs::{CWD, RenameFlags, renameat_with},
    io::Errno,
};

use super::{StateError, atomic_file, private_file};

/// An error from writing or reading a backup file.
#[derive(Debug, thiserror::Error)]
pub enum BackupFileError {
    #[error(transparent)]
    State(#[from] StateError),
    /// The target file exists. A backup never overwrites a file.
    #[error(
        "{path} already exists{REMEDY}choose another file name; a backup never overwrites a file"
    )]
    Exists { path: String },
    /// The backup could not be encoded, or the file could not be parsed or decrypted.
    #[error("{path}: {source}")]
    Backup { path: String, source: BackupError },
}

/// The decrypted content of a backup file.
#[derive(Debug, Clone)]
pub struct RestoredBackup {
    pub cluster: ClusterId,
    /// Time at which the backup was created, according to the manager's clock.
    pub created_at: Timestamp,
    pub state: LogState,
}

/// Writes an encrypted backup of the cluster state to a new file with mode 0600, and returns its
/// key. The key is not stored anywhere, so the operator must keep it.
///
/// An existing file is never overwritten, and an incomplete backup never appears at `path`.
pub fn write(
    path: &Path,
    state: &LogState,
    created_at: Timestamp,
    rng: &mut impl CryptoRng,
) -> Result<BackupKey, BackupFileError> {
    let key = BackupKey::generate(rng);
    let bytes = Backup::seal(state, created_at, &key, rng).map_err(with_path(path))?;
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.new", std::process::id()));
    let new = path.with_file_name(name);
    if let Err(error) = write_new(&new, &bytes).and_then(|()| rename_no_replace(&new, path)) {
        // Remove the incomplete file, and report the original error even if that fails.
        let _ = fs::remove_file(&new);
        return Err(error);
    }
    atomic_file::sync_parent_dir(path)?;
    Ok(key)
}

fn write_new(path: &Path, bytes: &[u8]) -> Result<(), BackupFileError> {
    let mut file = private_file::create(path).map_err(StateError::io("create", path))?;
    file.write_all(bytes)
        .and_then(|()| file.sync_all())
        .map_err(StateError::io("write", path))?;
    Ok(())
}

/// Renames `new` to `path`, failing if `path` exists.
fn rename_no_replace(new: &Path, path: &Path) -> Result<(), BackupFileError> {
    renameat_with(CWD, new, CWD, path, RenameFlags::NOREPLACE).map_err(|error| match error {
        Errno::EXIST => BackupFileError::Exists {
            path: path.display().to_string(),
        },
        error => StateError::io("create", path)(error.into()).into(),
    })
}

/// Reads and decrypts a backup. If `expected_cluster` is given, the backup must belong to that
/// cluster. File permissions are not checked, because the content is encrypted.
pub fn read(
    path: &Path,
    key: &BackupKey,
    expected_cluster: Option<ClusterId>,
) -> Result<RestoredBackup, BackupFileError> {
    let file = File::open(path).map_err(StateError::io("open", path))?;
    let mut bytes = Vec::new();
    file.take(MAX_LEN as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(StateError::io("read", path))?;
    let backup = Backup::parse(&bytes).map_err(with_path(path))?;
    let state = backup
        .open(key, expected_cluster)
        .map_err(with_path(path))?;
    Ok(RestoredBackup {
        cluster: backup.cluster,
        created_at: backup.created_at,
        state,
    })
}

fn with_path(path: &Path) -> impl FnOnce(BackupError) -> BackupFileError {
    let path = path.display().to_string();
    move |source| BackupFileError::Backup { path, source }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use overlay_control::testing::{NOW, initial_state, rng};

    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn backup_has_mode_0600_and_round_trips() {
        let directory = Directory::new();
        let path = directory.path().join("cluster.backup");
        let state = initial_state();
        let key = write(&path, &state, NOW, &mut rng(1)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o600);
        let restored = read(&path, &key, None).unwrap();
        assert_eq!((restored.state, restored.created_at), (state, NOW));
        let names: Vec<_> = fs::read_dir(directory.path()).unwrap().collect();
        assert_eq!(names.len(), 1, "{names:?}");
    }

    #[test]
    fn backup_does_not_overwrite_existing_file() {
        let directory = Directory::new();
        let path = directory.path().join("cluster.backup");
        fs::write(&path, "another").unwrap();
        let error = write(&path, &initial_state(), NOW, &mut rng(1)).unwrap_err();
        assert!(matches!(error, BackupFileError::Exists { .. }), "{error}");
        assert_eq!(fs::read_to_string(&path).unwrap(), "another");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn backup_errors_include_the_file_name() {
        let directory = Directory::new();
        let path = directory.path().join("cluster.backup");
        let key = write(&path, &initial_state(), NOW, &mut rng(1)).unwrap();
        let error = |key: &BackupKey, expected_cluster| {
            let error = read(&path, key, expected_cluster).unwrap_err().to_string();
            assert!(error.contains("cluster.backup"), "{error}");
            error
        };
        let other = BackupKey::generate(&mut rng(2));
        assert!(error(&other, None).contains("backup key is wrong"));
        let expected_cluster = Some(ClusterId::from_bytes([9; 16]));
        assert!(error(&key, expected_cluster).contains("the cluster to restore is"));
        let content = fs::read(&path).unwrap();
        fs::write(&path, &content[..content.len() / 2]).unwrap();
        assert!(error(&key, None).contains("truncated"));
        fs::remove_file(&path).unwrap();
        assert!(error(&key, None).contains("open"));
    }
}
