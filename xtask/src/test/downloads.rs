//! Downloads the kernels and programs that the tests need.

use anyhow::Result;

use super::packages::debian_rootfs;
use crate::debian_program::PROMTOOL;
use crate::workspace::Workspace;
use crate::{conda, deno, docker, kubernetes, vm};

/// Downloads Debian's kernels, the Docker daemons and the other programs that tests run.
pub fn fetch_for_tests(workspace: &Workspace) -> Result<()> {
    for kernel in vm::Kernel::ALL {
        vm::fetch(workspace, kernel)?;
    }
    docker::fetch(workspace)?;
    debian_rootfs(workspace)?;
    PROMTOOL.fetch(workspace)?;
    if conda::is_available() {
        deno::fetch(workspace)?;
        kubernetes::fetch(workspace, true)?;
    }
    Ok(())
}
