//! Programs from conda-forge, for tests and checks that need a tool which Debian does not package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{command, ui};

/// Advice on installing `micromamba`, to be appended to error messages.
pub const INSTALL_HINT: &str =
    "install micromamba, the package manager for conda-forge, in a directory on PATH";

/// Whether `micromamba` is installed, which is required to fetch conda-forge packages.
pub fn is_available() -> bool {
    command::find_program("micromamba").is_some()
}

/// Creates a conda environment at `prefix`. `arguments` holds the packages and options for
/// `micromamba create`.
pub fn install<'a>(arguments: impl IntoIterator<Item = &'a str>, prefix: &Path) -> Result<()> {
    let micromamba = command::find_program("micromamba")
        .with_context(|| format!("cannot install programs from conda-forge: {INSTALL_HINT}"))?;
    let mut create = Command::new(micromamba);
    create
        .args(["create", "--yes", "--channel=conda-forge"])
        .args(arguments)
        .arg("--prefix")
        .arg(prefix);
    command::capture(&mut create).map(drop)
}

/// Returns the self-contained executable `name` of `package`, which is downloaded into the cache on
/// first use.
pub fn fetch_program(workspace: &Workspace, name: &str, package: &str) -> Result<PathBuf> {
    let entry = workspace.store.get_or_create(name, &[package], |entry| {
        let _timed = ui::timed(format_args!("fetching {package}"));
        let scratch = entry.join("conda");
        install(["--no-deps", package], &scratch)?;
        fs::rename(scratch.join("bin").join(name), entry.join(name))
            .with_context(|| format!("{package} does not contain {name}"))?;
        fs::remove_dir_all(&scratch).with_context(|| format!("cannot remove {}", scratch.display()))
    });
    Ok(entry
        .with_context(|| format!("failed to install {name}"))?
        .join(name))
}
