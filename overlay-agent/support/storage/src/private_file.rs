//! Creates and reads files that contain secrets. Such a file must be accessible only to its owner,
//! and must not be a symbolic link.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::Path,
};

use rustix::process::geteuid;
use zeroize::Zeroizing;

use super::StateError;

/// Maximum file size in bytes, which is ample for the keys of several hundred nodes.
const MAX_FILE_SIZE: u64 = 1 << 30;

/// Creates a file with mode 0600. Fails if the file exists.
pub fn create(path: &Path) -> io::Result<File> {
    let mut new = OpenOptions::new();
    new.write(true).create_new(true).mode(0o600).open(path)
}

/// Reads a file into a buffer that is zeroized on drop. Returns `None` if the file does not exist.
/// The file must belong to this process's user and have mode 0600 or 0400.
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
    // Reserve one extra byte so that `read_to_end` never reallocates, which would leave a copy of
    // the secret in freed memory.
    let length = usize::try_from(metadata.len()).unwrap_or(0);
    let mut content = Zeroizing::new(Vec::with_capacity(length + 1));
    file.read_to_end(&mut content)
        .map_err(StateError::io("read", path))?;
    Ok(content)
}
