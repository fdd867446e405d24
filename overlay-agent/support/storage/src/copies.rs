//! Checksummed copies of a node's state files, used to recover when an original is damaged.
//!
//! The checksum includes the node ID, so a copy from an earlier membership is never accepted.

use std::path::{Path, PathBuf};

use overlay_cluster::id::NodeId;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::{StateError, atomic_file, private_file};

const DIRECTORY: &str = "copies";
/// Length in bytes of the SHA-256 checksum that precedes the content.
const CHECKSUM_LEN: usize = 32;

/// The backup copies of one directory's files, stored in its `copies` subdirectory.
#[derive(Debug)]
pub struct BackupCopies {
    directory: PathBuf,
}

impl BackupCopies {
    pub fn new(directory: &Path) -> Self {
        Self {
            directory: directory.join(DIRECTORY),
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub fn write(&self, node: NodeId, name: &str, content: &[u8]) -> Result<(), StateError> {
        let copy = [&checksum(node, name, content)[..], content].concat();
        atomic_file::replace(&self.path(name), &copy)
    }

    /// Reads the copy of a file. Returns `None` if the copy is missing, damaged, or belongs to
    /// another node.
    pub fn read(&self, node: NodeId, name: &str) -> Result<Option<Zeroizing<Vec<u8>>>, StateError> {
        let copy = private_file::read(&self.path(name))?;
        Ok(copy.and_then(|copy| {
            let (sum, content) = copy.split_first_chunk::<CHECKSUM_LEN>()?;
            (*sum == checksum(node, name, content)).then(|| Zeroizing::new(content.to_vec()))
        }))
    }

    pub fn remove(&self, name: &str) -> Result<(), StateError> {
        atomic_file::remove(&self.path(name))
    }
}

fn checksum(node: NodeId, name: &str, content: &[u8]) -> [u8; CHECKSUM_LEN] {
    let length = u64::try_from(name.len()).unwrap_or(u64::MAX);
    Sha256::new()
        .chain_update(node.as_bytes())
        .chain_update(length.to_le_bytes())
        .chain_update(name)
        .chain_update(content)
        .finalize()
        .into()
}
