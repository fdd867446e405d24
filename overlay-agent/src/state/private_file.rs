//! Files with secrets. Only their owner may read or write them, and they must not be links.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::Path,
};

use rustix::process::geteuid;
use zeroize::Zeroizing;

use super::StateError;

/// Bytes of a file at the most: the keys of some hundred nodes, with room to spare.
const MAX_FILE_SIZE: u64 = 1 << 30;

/// Creates a file that nobody else may use; one that exists is left alone.
pub fn create(path: &Path) -> io::Result<File> {
    let mut new = OpenOptions::new();
    new.write(true).create_new(true).mode(0o600).open(path)
}

/// Reads a file that the owner of this process owns and nobody else may use; `None` if there is no
/// file. The content is zeroized when dropped.
pub fn read(path: &Path) -> Result<Option<Zeroizing<Vec<u8>>>, StateError> {
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_CLOEXEC)
        .open(path);
    match opened {
        Ok(file) => read_checked(file, path).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StateError::io("open", path)(error)),
    }
}

fn read_checked(mut file: File, path: &Path) -> Result<Zeroizing<Vec<u8>>, StateError> {
    let metadata = file
        .metadata()
        .map_err(StateError::io("read the metadata of", path))?;
    if !metadata.is_file() {
        let remedy = "replace it with a regular file";
        return Err(StateError::content(path, "not a regular file", remedy));
    }
    let (owner, mode) = (metadata.uid(), metadata.mode() & 0o7777);
    if owner != geteuid().as_raw() || (mode != 0o600 && mode != 0o400) {
        return Err(StateError::InsecurePermissions {
            path: path.to_owned(),
            owner,
            mode,
        });
    }
    if metadata.len() > MAX_FILE_SIZE {
        let reason = format!(
            "the file exceeds the size limit for files with secrets ({MAX_FILE_SIZE} bytes)"
        );
        return Err(StateError::content(
            path,
            reason,
            "check that the path is correct",
        ));
    }
    // The buffer has one byte more than the file, so that reading to the end never moves it.
    let length = usize::try_from(metadata.len()).unwrap_or(0);
    let mut content = Zeroizing::new(Vec::with_capacity(length + 1));
    file.read_to_end(&mut content)
        .map_err(StateError::io("read", path))?;
    Ok(content)
}
