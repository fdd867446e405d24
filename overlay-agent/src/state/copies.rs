//! Second copies of a node's files, each with a checksum, for when the first one is damaged.
//!
//! The checksum covers the node's id, too: no copy of another membership is taken.

use std::path::{Path, PathBuf};

use overlay_core::cluster::id::NodeId;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::{StateError, atomic_file, private_file};

const DIRECTORY: &str = "copies";
/// The length of the checksum, which stands before the content.
const CHECKSUM_LEN: usize = 32;

/// The copies of the files in one directory.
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

    pub fn write(&self, node: NodeId, name: &str, content: &[u8]) -> Result<(), StateError> {
        let copy = [&checksum(node, name, content)[..], content].concat();
        atomic_file::replace(&self.directory.join(name), &copy)
    }

    /// Reads the copy of a file; `None` if there is no sound one of this node.
    pub fn read(&self, node: NodeId, name: &str) -> Result<Option<Zeroizing<Vec<u8>>>, StateError> {
        let copy = private_file::read(&self.directory.join(name))?;
        Ok(copy.and_then(|copy| {
            let (sum, content) = copy.split_first_chunk::<CHECKSUM_LEN>()?;
            (*sum == checksum(node, name, content)).then(|| Zeroizing::new(content.to_vec()))
        }))
    }

    pub fn remove(&self, name: &str) -> Result<(), StateError> {
        atomic_file::remove(&self.directory.join(name))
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
