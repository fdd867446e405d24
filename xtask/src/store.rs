//! A cache of slow downloads and builds, shared by all clones of the project on this machine. Each
//! entry is a directory named after the hash of its inputs.
//!
//! The cache is in the user's cache directory and can be deleted at any time. An entry is filled
//! under a temporary name and then renamed, so an existing entry is always complete.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

use crate::atomic::create_dir_atomically;
use crate::ui;

/// Entries that have been unused for this long are removed when a new entry of the same kind is
/// created.
const MAX_UNUSED_AGE: Duration = Duration::from_secs(30 * 24 * 3600);

/// A handle to the shared cache directory.
#[derive(Debug, Clone)]
pub struct Store {
    root: PathBuf,
}

impl Store {
    /// Returns the store in the user's cache directory, or in `fallback` if neither
    /// `XDG_CACHE_HOME` nor `HOME` is an absolute path.
    pub fn locate(fallback: &Path) -> Self {
        let absolute = |name| {
            let path = PathBuf::from(std::env::var_os(name)?);
            path.is_absolute().then_some(path)
        };
        let caches = absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")));
        Self {
            root: caches.map_or_else(|| fallback.to_owned(), |dir| dir.join("overlay-xtask")),
        }
    }

    /// Returns the directory that contains all cache entries.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the entry for `kind` and `key` if it exists, and marks it as recently used.
    pub fn get(&self, kind: &str, key: &[impl AsRef<str>]) -> Option<PathBuf> {
        let entry = self.entry_path(kind, key);
        let used = File::open(&entry).ok()?;
        // A failure is harmless, because the modification time is used only to expire unused
        // entries.
        let _ignored = used.set_modified(SystemTime::now());
        Some(entry)
    }

    /// Returns the entry for `kind` and `key`. If it is missing, `fill` is called to populate an
    /// empty directory. Waits if another process is creating an entry of the same kind.
    pub fn get_or_create(
        &self,
        kind: &str,
        key: &[impl AsRef<str>],
        fill: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<PathBuf> {
        if let Some(entry) = self.get(kind, key) {
            return Ok(entry);
        }
        let _lock = self.lock(kind)?;
        if let Some(entry) = self.get(kind, key) {
            return Ok(entry);
        }
        let entry = self.entry_path(kind, key);
        create_dir_atomically(&entry, fill)?;
        self.remove_unused(kind);
        Ok(entry)
    }

    /// Recreates an entry. The old entry stays in place until `fill` has succeeded.
    pub fn replace(
        &self,
        kind: &str,
        key: &[impl AsRef<str>],
        fill: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<PathBuf> {
        let _lock = self.lock(kind)?;
        let entry = self.entry_path(kind, key);
        create_dir_atomically(&entry, fill)?;
        Ok(entry)
    }

    fn entry_path(&self, kind: &str, key: &[impl AsRef<str>]) -> PathBuf {
        let hash = hash(key.iter().map(|part| part.as_ref().as_bytes()));
        self.root.join(format!("{kind}-{}", &hash[..16]))
    }

    /// Takes the file lock for entries of this `kind`. The kernel releases the lock even if this
    /// process crashes.
    fn lock(&self, kind: &str) -> Result<File> {
        fs::create_dir_all(&self.root)
            .with_context(|| format!("failed to create {}", self.root.display()))?;
        let path = self.root.join(format!("{kind}.lock"));
        let file =
            File::create(&path).with_context(|| format!("failed to create {}", path.display()))?;
        if file.try_lock().is_err() {
            ui::note(format_args!(
                "waiting for another xtask process to finish preparing {kind}"
            ));
            file.lock()
                .with_context(|| format!("failed to lock {}", path.display()))?;
        }
        Ok(file)
    }

    /// Removes the entries of this `kind` that have been unused for [`MAX_UNUSED_AGE`]. Errors are
    /// ignored.
    fn remove_unused(&self, kind: &str) {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        for entry in entries {
            let of_this_kind = entry
                .file_name()
                .to_str()
                .and_then(|name| name.strip_prefix(kind)?.strip_prefix('-'))
                .is_some_and(|hash| hash.len() == 16);
            let unused = entry
                .metadata()
                .and_then(|meta| meta.modified())
                .is_ok_and(|used| used.elapsed().is_ok_and(|age| age > MAX_UNUSED_AGE));
            if of_this_kind && unused {
                let _ignored = fs::remove_dir_all(entry.path());
            }
        }
    }
}

/// Returns the SHA-256 hash of `parts` in hexadecimal.
pub fn hash(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        let part = part.as_ref();
        // The length prefix makes `["ab", "c"]` and `["a", "bc"]` hash differently.
        hash.update(part.len().to_le_bytes());
        hash.update(part);
    }
    HEXLOWER.encode(&hash.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store in a temporary directory that is removed on drop.
    struct TempStore(Store);

    impl TempStore {
        fn new(name: &str) -> Self {
            let name = format!("overlay-store-{name}-{}", std::process::id());
            Self(Store {
                root: std::env::temp_dir().join(name),
            })
        }
    }

    impl Drop for TempStore {
        fn drop(&mut self) {
            let _ignored = fs::remove_dir_all(&self.0.root);
        }
    }

    fn write(text: &str) -> impl FnOnce(&Path) -> Result<()> {
        move |dir| Ok(fs::write(dir.join("text"), text)?)
    }

    fn read(entry: &Path) -> String {
        fs::read_to_string(entry.join("text")).expect("the entry is complete")
    }

    #[test]
    fn cache_entry_is_created_once_per_key() {
        let TempStore(store) = &TempStore::new("once");
        let first = store
            .get_or_create("tool", &["1"], write("one"))
            .expect("created");
        let again = store
            .get_or_create("tool", &["1"], |_| anyhow::bail!("created twice"))
            .expect("found");
        assert_eq!((read(&first), &again), ("one".to_owned(), &first));
        let other = store
            .get_or_create("tool", &["2"], write("two"))
            .expect("created");
        assert_eq!(read(&other), "two");
        assert_ne!(
            store.entry_path("tool", &["ab", "c"]),
            store.entry_path("tool", &["a", "bc"])
        );
    }

    #[test]
    fn partially_written_cache_entry_is_recreated() {
        let TempStore(store) = &TempStore::new("half");
        let interrupted = store.get_or_create("tool", &["1"], |dir| {
            write("half")(dir)?;
            anyhow::bail!("interrupted")
        });
        assert!(interrupted.is_err());
        assert_eq!(store.get("tool", &["1"]), None);
        let complete = store.get_or_create("tool", &["1"], |dir| {
            assert_eq!(fs::read_dir(dir)?.count(), 0, "stale files remain");
            write("whole")(dir)
        });
        assert_eq!(read(&complete.expect("created")), "whole");
    }

    #[test]
    fn creating_a_cache_entry_removes_stale_entries_of_the_same_kind() {
        let TempStore(store) = &TempStore::new("unused");
        let make = |kind: &str, part: &str| {
            store
                .get_or_create(kind, &[part], write(part))
                .expect("created")
        };
        let (old, other_kind) = (make("tool", "old"), make("tool-box", "old"));
        let recent = make("tool", "recent");
        for entry in [&old, &other_kind] {
            let long_ago = SystemTime::now() - 2 * MAX_UNUSED_AGE;
            let dir = File::open(entry).expect("the entry exists");
            dir.set_modified(long_ago).expect("the mtime is set");
        }
        make("tool", "new");
        assert!(!old.exists() && recent.exists() && other_kind.exists());
    }
}
