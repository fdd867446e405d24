//! What all clones of the project on this machine share: things that take long to get or to make, each
//! under the hash of what it is made of.
//!
//! It lies in the user's cache directory and can be removed at any time. An entry is filled beside its
//! place and renamed, so one that is there is whole.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

use crate::ui;
use crate::workspace::create_dir_atomically;

/// Entries that nobody has used for so long are removed when another one of their kind is made.
const MAX_UNUSED_AGE: Duration = Duration::from_secs(30 * 24 * 3600);

/// The directory of all entries.
#[derive(Debug, Clone)]
pub struct Store {
    root: PathBuf,
}

impl Store {
    /// The one in the user's cache directory; without a home it is in `fallback`.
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

    /// Where everything is.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The entry that is made of `parts`, if it is there.
    pub fn get(&self, kind: &str, key: &[impl AsRef<str>]) -> Option<PathBuf> {
        let entry = self.entry_path(kind, key);
        let used = File::open(&entry).ok()?;
        // Only the removal of what is unused goes by it.
        let _ignored = used.set_modified(SystemTime::now());
        Some(entry)
    }

    /// The same; where it is not there, `fill` makes it in an empty directory. Another process that makes
    /// it at the same time is waited for.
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

    /// Makes the entry again. The old one stays in place until `fill` has succeeded.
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

    /// Released by the kernel, however this process ends.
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

    /// What cannot be removed stays.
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

/// SHA-256 of `parts`, hexadecimal.
pub fn hash(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        let part = part.as_ref();
        // The length keeps `ab`, `c` and `a`, `bc` apart.
        hash.update(part.len().to_le_bytes());
        hash.update(part);
    }
    HEXLOWER.encode(&hash.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store of a test, removed at its end.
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
        fs::read_to_string(entry.join("text")).expect("a whole entry")
    }

    #[test]
    fn entry_is_created_once_per_key() {
        let TempStore(store) = &TempStore::new("once");
        let first = store
            .get_or_create("tool", &["1"], write("one"))
            .expect("made");
        let again = store
            .get_or_create("tool", &["1"], |_| anyhow::bail!("made twice"))
            .expect("found");
        assert_eq!((read(&first), &again), ("one".to_owned(), &first));
        let other = store
            .get_or_create("tool", &["2"], write("two"))
            .expect("made");
        assert_eq!(read(&other), "two");
        assert_ne!(
            store.entry_path("tool", &["ab", "c"]),
            store.entry_path("tool", &["a", "bc"])
        );
    }

    #[test]
    fn partial_entry_is_recreated() {
        let TempStore(store) = &TempStore::new("half");
        let interrupted = store.get_or_create("tool", &["1"], |dir| {
            write("half")(dir)?;
            anyhow::bail!("interrupted")
        });
        assert!(interrupted.is_err());
        assert_eq!(store.get("tool", &["1"]), None);
        let complete = store.get_or_create("tool", &["1"], |dir| {
            assert_eq!(fs::read_dir(dir)?.count(), 0, "left from before");
            write("whole")(dir)
        });
        assert_eq!(read(&complete.expect("made")), "whole");
    }

    #[test]
    fn stale_entry_is_removed_when_same_kind_is_created() {
        let TempStore(store) = &TempStore::new("unused");
        let make = |kind: &str, part: &str| {
            store
                .get_or_create(kind, &[part], write(part))
                .expect("made")
        };
        let (old, other_kind) = (make("tool", "old"), make("tool-box", "old"));
        let recent = make("tool", "recent");
        for entry in [&old, &other_kind] {
            let long_ago = SystemTime::now() - 2 * MAX_UNUSED_AGE;
            let dir = File::open(entry).expect("there");
            dir.set_modified(long_ago).expect("our own file");
        }
        make("tool", "new");
        assert!(!old.exists() && recent.exists() && other_kind.exists());
    }
}
