//! Fetches `deno`, which a test uses to check the formatting, lints and types of the web UI's
//! scripts. No build step needs it.

use std::path::PathBuf;

use anyhow::Result;

use crate::conda;
use crate::workspace::Workspace;

/// The environment variable that passes the path of `deno` to tests.
pub const PATH_ENV: &str = "OVERLAY_DENO";

const PACKAGE: &str = "deno=2.8.0";

/// Returns the path of `deno`, downloading it into the shared cache on first use.
pub fn fetch(workspace: &Workspace) -> Result<PathBuf> {
    conda::fetch_program(workspace, "deno", PACKAGE)
}
