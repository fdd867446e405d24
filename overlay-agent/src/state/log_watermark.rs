//! Stores a watermark that records how far this manager's Raft log has advanced.
//!
//! The watermark is kept in a separate file from the Raft log. A manager whose Raft log is missing,
//! empty or behind the watermark must not vote, because it could contradict its earlier votes. The
//! watermark identifies the Raft log by its data key, because a node may later become a manager
//! again with a new Raft log.

use std::path::{Path, PathBuf};

use overlay_core::cluster::identity::unlock::DataKey;

use super::{StateError, atomic_file, private_file};

const FILE_NAME: &str = "cluster/manager.mark";

/// The file that stores the [`LogWatermark`].
#[derive(Debug)]
pub struct LogWatermarkFile {
    path: PathBuf,
}

/// The index of the last applied Raft log entry, and the fingerprint of the Raft log's data key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogWatermark {
    key_fingerprint: String,
    pub index: u64,
}

impl LogWatermark {
    pub fn new(key: &DataKey, index: u64) -> Self {
        Self {
            key_fingerprint: key.fingerprint(),
            index,
        }
    }

    /// Returns whether the watermark belongs to the Raft log that is encrypted with this data key.
    pub fn matches_key(&self, key: &DataKey) -> bool {
        self.key_fingerprint == key.fingerprint()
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
            let (key, index) = text.trim_end().split_once(' ')?;
            Some(LogWatermark {
                key_fingerprint: key.to_owned(),
                index: index.parse().ok()?,
            })
        }))
    }

    pub fn write(&self, mark: &LogWatermark) -> Result<(), StateError> {
        let LogWatermark {
            key_fingerprint,
            index,
        } = mark;
        atomic_file::replace(
            &self.path,
            format!("{key_fingerprint} {index}\n").as_bytes(),
        )
    }

    pub fn remove(&self) -> Result<(), StateError> {
        atomic_file::remove(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{daemon::testing::rng, state::atomic_file::testing::Directory};

    #[test]
    fn raft_log_watermark_matches_only_its_data_key_and_corrupt_file_is_ignored() {
        let directory = Directory::new();
        let file = LogWatermarkFile::new(directory.path());
        assert_eq!(file.read().unwrap(), None);
        let [key, other] = [1, 2].map(|seed| DataKey::generate(&mut rng(seed)));
        let mark = LogWatermark::new(&key, 77);
        file.write(&mark).unwrap();
        let read = file.read().unwrap().unwrap();
        assert_eq!(read, mark);
        assert!(read.matches_key(&key) && !read.matches_key(&other));
        for damaged in ["", "77", "abc x\n", "\u{1}"] {
            fs::write(&file.path, damaged).unwrap();
            assert_eq!(file.read().unwrap(), None, "{damaged:?}");
        }
        file.remove().unwrap();
        file.remove().unwrap();
    }
}
