//! `deno`, by which a test checks format, lints and types of the page's scripts. Nothing is built with it.

use std::path::PathBuf;

use anyhow::Result;

use crate::conda;
use crate::workspace::Workspace;

/// Names the program to tests.
pub const PATH_ENV: &str = "OVERLAY_DENO";

const PACKAGE: &str = "deno=2.8.0";

/// The program, fetched once for all clones of this machine.
pub fn fetch(workspace: &Workspace) -> Result<PathBuf> {
    conda::fetch_program(workspace, "deno", PACKAGE)
}
