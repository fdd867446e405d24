//! Reads the files of container runtimes within fixed limits. A file that cannot be read is treated
//! as missing.

use std::{
    fs::{self, File},
    io::Read as _,
    path::{Path, PathBuf},
};

use crate::MAX_INPUT_BYTES;

const MAX_DIRECTORY_ENTRIES: usize = 4096;

pub fn list(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    (entries.take(MAX_DIRECTORY_ENTRIES).flatten()).map(|entry| entry.path())
}

pub fn read(path: &Path) -> Option<String> {
    let file = path.is_file().then(|| File::open(path))?.ok()?;
    let mut bytes = Vec::new();
    file.take(MAX_INPUT_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
