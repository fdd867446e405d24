//! Stores a watermark that records how far this manager's Raft log has advanced.
//!
//! The watermark is kept in a separate file from the Raft log. A manager whose Raft log is missing,
//! empty or behind the watermark must not vote, because it could contradict its earlier votes. The
//! watermark identifies the Raft log by its data key, because a node may later become a manager
//! again with a new Raft log. It also lists the log's earlier data keys, so that it recognizes a copy
//! from before a key change.

use std::path::{Path, PathBuf};

use overlay_cluster::identity::unlock::DataKey;

use super::{StateError, atomic_file, private_file};

const FILE_NAME: &str = "cluster/manager.mark";
/// Maximum number of data keys in a watermark.
const MAX_KEYS: usize = 256;

/// The file that stores the [`LogWatermark`].
#[derive(Debug)]
pub struct LogWatermarkFile {
    path: PathBuf,
}

/// The index of the last applied Raft log entry, and the fingerprints of the log's data keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogWatermark {
    fingerprints: Vec<String>,
    pub index: u64,
}

impl LogWatermark {
    /// Returns whether the watermark belongs to the Raft log that is encrypted with this data key.
    pub fn matches_key(&self, key: &DataKey) -> bool {
        self.fingerprints.contains(&key.fingerprint())
    }
}

impl LogWatermarkFile {
    pub fn new(state_dir: &Path) -> Self {
        Self {
            path: state_dir.join(FILE_NAME),
        }
    }

    /// Reads the watermark. Returns `None` if the file is missing or damaged.
    pub fn read(&self) -> Result<Option<LogWatermark>, StateError> {
        let bytes = private_file::read(&self.path)?;
        let text = bytes
            .as_deref()
            .and_then(|bytes| str::from_utf8(bytes).ok());
        Ok(text.and_then(|text| {
            let (keys, index) = text.trim_end().split_once(' ')?;
            Some(LogWatermark {
                fingerprints: keys.split(',').map(str::to_owned).collect(),
                index: index.parse().ok()?,
            })
        }))
    }

    /// Records that the Raft log with the data key `key` has reached `index`.
    pub fn record(&self, key: &DataKey, index: u64) -> Result<(), StateError> {
        let mark = self.read()?.filter(|it| it.matches_key(key));
        let fingerprints = mark.map_or_else(|| vec![key.fingerprint()], |it| it.fingerprints);
        self.write(&fingerprints, index)
    }

    /// Records that the Raft log with the data key `current` may continue with `next`.
    pub fn add_key(&self, current: &DataKey, next: &DataKey) -> Result<(), StateError> {
        let mark = self.read()?.filter(|it| it.matches_key(current));
        let Some(LogWatermark {
            mut fingerprints,
            index,
        }) = mark
        else {
            return Ok(());
        };
        fingerprints.insert(0, next.fingerprint());
        fingerprints.truncate(MAX_KEYS);
        self.write(&fingerprints, index)
    }

    fn write(&self, fingerprints: &[String], index: u64) -> Result<(), StateError> {
        let text = format!("{} {index}\n", fingerprints.join(","));
        atomic_file::replace(&self.path, text.as_bytes())
    }

    pub fn remove(&self) -> Result<(), StateError> {
        atomic_file::remove(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use overlay_control::testing::rng;

    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn raft_log_watermark_matches_only_its_data_key_and_corrupt_file_is_ignored() {
        let directory = Directory::new();
        let file = LogWatermarkFile::new(directory.path());
        assert_eq!(file.read().unwrap(), None);
        let [key, other] = [1, 2].map(|seed| DataKey::generate(&mut rng(seed)));
        file.record(&key, 77).unwrap();
        let read = file.read().unwrap().unwrap();
        assert_eq!(read.index, 77);
        assert!(read.matches_key(&key) && !read.matches_key(&other));
        file.add_key(&key, &other).unwrap();
        file.record(&other, 78).unwrap();
        let read = file.read().unwrap().unwrap();
        assert!(read.index == 78 && read.matches_key(&key) && read.matches_key(&other));
        file.record(&DataKey::generate(&mut rng(3)), 1).unwrap();
        assert!(!file.read().unwrap().unwrap().matches_key(&key));
        for damaged in ["", "77", "abc x\n", "\u{1}"] {
            fs::write(&file.path, damaged).unwrap();
            assert_eq!(file.read().unwrap(), None, "{damaged:?}");
        }
        file.remove().unwrap();
        file.remove().unwrap();
    }
}
