//! The ledger of installed SA keys, which prevents a key from being installed twice.
//!
//! A key's ID is durably recorded **before** the key is installed. After a crash between the two
//! steps, the key counts as used, and the pair of nodes needs a new slot. The opposite order could
//! reuse a key.
//!
//! Keys from a keys file are recorded permanently, because the file can supply them again. Epoch
//! keys are derived from secrets that are erased with their epoch, so they cannot reappear. They
//! are recorded only until the following epoch has also been retired, which keeps the ledger of a
//! large cluster from growing indefinitely.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use overlay_dataplane::key_id::KeyId;
use overlay_primitives::shared_map::SharedSet;

use super::{StateError, atomic_file};

const PERMANENT_FILE: &str = "used-keys";
/// The file for epoch keys recorded since the last call to [`UsedKeys::retire_epoch`]. That call
/// renames it to [`PREVIOUS_EPOCH_FILE`].
const RECENT_EPOCH_FILE: &str = "used-keys-of-epochs";
const PREVIOUS_EPOCH_FILE: &str = "used-keys-of-epochs-before";
const FILES: [&str; 3] = [PERMANENT_FILE, PREVIOUS_EPOCH_FILE, RECENT_EPOCH_FILE];
/// Length of a line in bytes: 16 hexadecimal digits and a newline.
const LINE_LEN: usize = 17;

const REMEDY: &str = "this ledger prevents key reuse: remove it, and generate new keys for every pair of \
     nodes; an older copy would allow a used key again";

/// The ledger of used keys, stored in files with one key ID per line.
#[derive(Debug)]
pub struct UsedKeys {
    directory: PathBuf,
    /// The file in which new keys are recorded.
    active_file: &'static str,
    /// The keys in the files, and the versions of the files that contained them.
    cache: Option<(FileVersions, SharedSet<KeyId>)>,
}

/// The inode, size and change time of each of [`FILES`], or `None` for a missing file.
type FileVersions = Vec<Option<(u64, u64, i64, i64)>>;

impl UsedKeys {
    /// Opens the ledger. New keys are recorded permanently unless [`Self::use_epoch_files`] is
    /// called.
    pub fn new(state_dir: &Path) -> Self {
        Self {
            directory: state_dir.to_owned(),
            active_file: PERMANENT_FILE,
            cache: None,
        }
    }

    /// Records subsequent keys as epoch keys, which [`Self::retire_epoch`] eventually discards.
    pub const fn use_epoch_files(&mut self) {
        self.active_file = RECENT_EPOCH_FILE;
    }

    /// Returns all key IDs in the ledger. Missing files count as empty. The files are parsed only if
    /// something other than [`Self::append`] has changed them.
    pub fn read(&mut self) -> Result<SharedSet<KeyId>, StateError> {
        let versions = self.file_versions()?;
        if let Some((cached, keys)) = &self.cache
            && *cached == versions
        {
            return Ok(keys.clone());
        }
        self.cache = None;
        let mut keys = Vec::new();
        for name in FILES {
            let path = self.directory.join(name);
            let text = atomic_file::read(&path)?.unwrap_or_default();
            keys.append(&mut parse(&path, &text)?);
        }
        let keys: SharedSet<_> = keys.into_iter().collect();
        self.cache = Some((versions, keys.clone()));
        Ok(keys)
    }

    fn file_versions(&self) -> Result<FileVersions, StateError> {
        let version = |name: &&str| {
            let path = self.directory.join(name);
            match fs::metadata(&path) {
                Ok(it) => Ok(Some((it.ino(), it.size(), it.ctime(), it.ctime_nsec()))),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(StateError::io("read", &path)(error)),
            }
        };
        FILES.iter().map(version).collect()
    }

    /// Discards the epoch keys that were recorded before the previous call. Call this when the last
    /// SA of an epoch has left the desired state, except for those that overdue pairs keep.
    pub fn retire_epoch(&self) -> Result<(), StateError> {
        let recent = self.directory.join(RECENT_EPOCH_FILE);
        match fs::rename(&recent, self.directory.join(PREVIOUS_EPOCH_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => renamed
                .map_err(StateError::io("rename", &recent))
                .and_then(|()| atomic_file::sync_parent_dir(&recent)),
        }
    }

    /// Durably records keys. If this fails, any subset of the keys may have been recorded.
    pub fn append(&mut self, keys: impl IntoIterator<Item = KeyId>) -> Result<(), StateError> {
        let keys: Vec<_> = keys.into_iter().collect();
        if keys.is_empty() {
            return Ok(());
        }
        let before = self.file_versions()?;
        let cache = self
            .cache
            .take()
            .filter(|(versions, _)| *versions == before);
        self.write(&keys)?;
        if let Some((_, mut known)) = cache {
            known.extend(keys);
            self.cache = Some((self.file_versions()?, known));
        }
        Ok(())
    }

    fn write(&self, keys: &[KeyId]) -> Result<(), StateError> {
        let lines: String = keys.iter().map(|key| format!("{key}\n")).collect();
        atomic_file::create_directory(&self.directory)?;
        let path = self.directory.join(self.active_file);
        let mut file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&path)
            .map_err(StateError::io("open", &path))?;
        truncate_partial_line(&path, &mut file)?;
        file.write_all(lines.as_bytes())
            .and_then(|()| file.sync_all())
            .map_err(StateError::io("write", &path))?;
        atomic_file::sync_parent_dir(&path)
    }
}

fn parse(path: &Path, text: &str) -> Result<Vec<KeyId>, StateError> {
    let (complete, _torn) = split_partial_line(text);
    complete
        .lines()
        .map(|line| {
            line.parse()
                .map_err(|error| StateError::content(path, error, REMEDY))
        })
        .collect()
}

/// Removes an incomplete last line left by a crash. That line's key was never installed.
fn truncate_partial_line(path: &Path, file: &mut File) -> Result<(), StateError> {
    let io = |attempt| StateError::io(attempt, path);
    let length = file.metadata().map_err(io("read the metadata of"))?.len();
    let from = length.saturating_sub(LINE_LEN as u64);
    file.seek(SeekFrom::Start(from)).map_err(io("seek in"))?;
    let mut end = Vec::new();
    file.read_to_end(&mut end).map_err(io("read"))?;
    let torn = end.iter().rev().take_while(|&&byte| byte != b'\n').count();
    if torn > 0 && torn < LINE_LEN {
        file.set_len(length - torn as u64).map_err(io("repair"))?;
    }
    Ok(())
}

fn split_partial_line(text: &str) -> (&str, &str) {
    text.split_at(text.rfind('\n').map_or(0, |newline| newline + 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn used_key_ledger_keeps_key_ids_and_discards_partial_line() {
        let directory = Directory::new();
        let mut ledger = UsedKeys::new(&directory.path().join("deep/er"));
        let path = directory.path().join("deep/er").join(PERMANENT_FILE);
        assert!(ledger.read().unwrap().is_empty());
        ledger.append([]).unwrap();
        assert!(!path.exists());
        ledger.append([KeyId([1; 8]), KeyId([2; 8])]).unwrap();
        let keys: SharedSet<KeyId> = [KeyId([1; 8]), KeyId([2; 8])].into_iter().collect();
        assert_eq!(ledger.read().unwrap(), keys);

        let mut text = fs::read_to_string(&path).unwrap();
        text.push_str("0303");
        fs::write(&path, text).unwrap();
        assert_eq!(ledger.read().unwrap(), keys);
        ledger.append([KeyId([4; 8])]).unwrap();
        assert_eq!(ledger.read().unwrap().len(), 3);
    }

    #[test]
    fn used_key_ledger_is_parsed_again_only_after_another_writer_changed_it() {
        let directory = Directory::new();
        let mut ledger = UsedKeys::new(directory.path());
        assert!(ledger.read().unwrap().is_empty());
        ledger.append([KeyId([1; 8])]).unwrap();
        let cached = ledger.cache.clone().unwrap().1;
        assert!(cached.contains(&KeyId([1; 8])));
        assert!(ledger.read().unwrap().ptr_eq(&cached));

        let mut other = UsedKeys::new(directory.path());
        other.append([KeyId([2; 8])]).unwrap();
        assert_eq!(ledger.read().unwrap().len(), 2);
        other.append([KeyId([3; 8])]).unwrap();
        ledger.append([KeyId([4; 8])]).unwrap();
        assert_eq!(ledger.read().unwrap().len(), 4);
    }

    #[test]
    fn unreadable_used_key_ledger_is_an_error() {
        let directory = Directory::new();
        let mut ledger = UsedKeys::new(directory.path());
        let path = directory.path().join(PERMANENT_FILE);
        fs::write(&path, "not a key\n").unwrap();
        let error = ledger.read().unwrap_err().to_string();
        assert!(
            error.contains("used-keys") && error.contains("generate new keys"),
            "{error}"
        );
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(ledger.read().is_err());
    }
    #[test]
    fn used_key_ledger_retains_keys_of_an_epoch_until_next_epoch_retires() {
        let directory = Directory::new();
        let mut ledger = UsedKeys::new(directory.path());
        let key = |number: u8| KeyId([number; 8]);
        let known = |ledger: &mut UsedKeys| -> Vec<u8> {
            let keys = ledger.read().unwrap();
            keys.iter().map(|KeyId(bytes)| bytes[0]).collect()
        };
        // Record a permanent key, as for a keys file.
        ledger.append([key(9)]).unwrap();
        ledger.use_epoch_files();
        ledger.retire_epoch().unwrap();
        ledger.append([key(1)]).unwrap();
        assert_eq!(known(&mut ledger), [1, 9]);
        for number in 1..5 {
            // The next epoch's keys are recorded before the current epoch is retired.
            ledger.append([key(number + 1)]).unwrap();
            assert!(known(&mut ledger).contains(&number));
            ledger.retire_epoch().unwrap();
            assert!(known(&mut ledger).contains(&(number + 1)));
        }
        // Retiring again without new keys must keep the current epoch's keys.
        ledger.retire_epoch().unwrap();
        assert_eq!(known(&mut ledger), [5, 9]);
    }
}
