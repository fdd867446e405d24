//! Fetches Nomad, which a long test runs with the CNI plugin. No package contains it.

use std::path::PathBuf;

use anyhow::Result;

use crate::conda;
use crate::workspace::Workspace;

/// The environment variable that passes the path of `nomad` to tests.
pub const PATH_ENV: &str = "OVERLAY_NOMAD";

const PACKAGE: &str = "nomad=1.11.3";

/// Returns the path of `nomad`, downloading it into the shared cache on first use.
pub fn fetch(workspace: &Workspace) -> Result<PathBuf> {
    conda::fetch_program(workspace, "nomad", PACKAGE)
}
