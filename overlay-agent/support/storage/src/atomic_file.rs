//! File helpers that replace a file atomically and durably, so that a crash leaves either the old
//! or the new content.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, BufWriter, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::Path,
};

use super::{StateError, private_file};

/// Creates a directory and its missing parents with mode 0700.
pub fn create_directory(path: &Path) -> Result<(), StateError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(StateError::io("create the directory", path))
}

/// Replaces a file atomically and durably. The new file has mode 0600.
pub fn replace(path: &Path, content: &[u8]) -> Result<(), StateError> {
    replace_with(path, |file| file.write_all(content))
}

/// Like [`replace`], but writes `value` as JSON.
pub fn replace_json(path: &Path, value: &impl serde::Serialize) -> Result<(), StateError> {
    let text = serde_json::to_vec(value)
        .map_err(|error| StateError::content(path, error, "report this as a bug"))?;
    replace(path, &text)
}

/// Like [`replace`], but `write` streams the content, which suits large files.
pub fn replace_with(
    path: &Path,
    write: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
) -> Result<(), StateError> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    create_directory(directory)?;
    let new = path.with_extension("new");
    // An agent that was killed during a write may have left this temporary file.
    remove(&new)?;
    let file = private_file::create(&new).map_err(StateError::io("create", &new))?;
    let mut file = BufWriter::new(file);
    write(&mut file)
        .and_then(|()| file.flush())
        .and_then(|()| file.get_ref().sync_all())
        .map_err(StateError::io("write", &new))?;
    fs::rename(&new, path).map_err(StateError::io("replace", path))?;
    sync_parent_dir(path)
}

/// Syncs a file's parent directory, so that its directory entry survives a crash.
pub fn sync_parent_dir(path: &Path) -> Result<(), StateError> {
    let directory = match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(StateError::io("sync the directory", directory))
}

/// Reads a text file. Returns `None` if the file does not exist.
pub fn read(path: &Path) -> Result<Option<String>, StateError> {
    match fs::read_to_string(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StateError::io("read", path)(error)),
    }
}

/// Reads a JSON file, or returns `None` if it does not exist. `remedy` is included in the error for
/// a damaged file.
pub fn read_json<T: serde::de::DeserializeOwned>(
    path: &Path,
    remedy: &'static str,
) -> Result<Option<T>, StateError> {
    let read = |text: String| serde_json::from_str(&text);
    let value = self::read(path)?.map(read).transpose();
    value.map_err(|error| StateError::content(path, error, remedy))
}

/// Removes a file, if it exists.
pub fn remove(path: &Path) -> Result<(), StateError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(StateError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Creates or removes an empty file whose existence records a fact.
pub fn set_marker(path: &Path, is_set: bool) -> Result<(), StateError> {
    match (path.exists(), is_set) {
        (false, true) => replace(path, b""),
        (true, false) => remove(path),
        _ => Ok(()),
    }
}

#[cfg(any(test, feature = "testing"))]
pub mod testing;
