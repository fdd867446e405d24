//! `deno`, by which a test checks format, lints and types of the page's scripts. Nothing is built with it.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{conda, say};

/// Names the program to tests.
pub const VARIABLE: &str = "OVERLAY_DENO";

const PACKAGE: &str = "deno=2.8.0";

/// The program, fetched once for all clones of this machine.
pub fn fetch(workspace: &Workspace) -> Result<PathBuf> {
    let entry = workspace.store.get_or_make("deno", &[PACKAGE], |entry| {
        let _timed = say::timed(format_args!("fetching {PACKAGE}"));
        let scratch = entry.join("conda");
        conda::install(["--no-deps", PACKAGE], &scratch)?;
        fs::rename(scratch.join("bin/deno"), entry.join("deno")).context("find deno")?;
        fs::remove_dir_all(&scratch).with_context(|| format!("remove {}", scratch.display()))
    });
    Ok(entry.context("get deno")?.join("deno"))
}
