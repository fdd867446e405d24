//! Reads the files in `docs/` at run time, so that editing one recompiles nothing.
//!
//! The unit tests of other crates include this file with `#[path]`, so it may use only the standard
//! library.
#![allow(clippy::disallowed_methods, reason = "only tests read the files")]

use std::{env, fs, path::PathBuf};

/// Returns the directory of the crate under test. The path is read at run time, because a cached
/// test binary may serve another clone.
pub fn crate_directory() -> PathBuf {
    let directory = env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets CARGO_MANIFEST_DIR");
    directory.into()
}

/// Returns the text of a file, given its path relative to `docs/`. Panics if the file is missing.
#[allow(dead_code, reason = "some crates need only the path")]
pub fn read(name: &str) -> String {
    let path = path(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the full path of a file, given its path relative to `docs/`.
pub fn path(name: &str) -> PathBuf {
    let crate_directory = crate_directory();
    let mut directories = crate_directory.ancestors();
    let root = directories.find(|it| it.join("docs").is_dir());
    root.expect("the workspace has docs/")
        .join("docs")
        .join(name)
}
