//! Programs from conda-forge, for tests that need what Debian lacks.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::command;

/// Makes an environment at `prefix` with these packages and options.
pub fn install<'a>(arguments: impl IntoIterator<Item = &'a str>, prefix: &Path) -> Result<()> {
    let micromamba = command::find_program("micromamba").context(
        "the tests of Kubernetes and of the page get programs from conda-forge: install micromamba",
    )?;
    let mut create = Command::new(micromamba);
    create
        .args(["create", "--quiet", "--yes", "--channel=conda-forge"])
        .args(arguments)
        .arg("--prefix")
        .arg(prefix);
    command::capture(&mut create).map(drop)
}
