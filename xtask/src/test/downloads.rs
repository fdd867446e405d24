//! Downloads the kernels and programs that the tests need.

use std::path::PathBuf;

use anyhow::Result;

use super::packages::{ansible_rootfs, debian_rootfs};
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{ansible, conda, deno, docker, etcd, kubernetes, promtool, rootfs, tools, ui, vm};

/// Downloads Debian's kernels, the Docker daemons and the other programs that tests run.
pub fn fetch_for_tests(workspace: &Workspace) -> Result<()> {
    let packages = [
        tools::QEMU_TOOLS,
        tools::USER_MODE_TOOLS,
        tools::BROWSER_TOOLS,
        tools::ANSIBLE_TOOLS,
        tools::UNDERLAY_TOOLS,
        tools::SYNTAX_TOOLS,
    ];
    tools::ensure(workspace, &packages.concat())?;
    for kernel in vm::Kernel::ALL {
        vm::fetch(workspace, kernel)?;
    }
    docker::fetch(workspace)?;
    debian_rootfs(workspace)?;
    ansible_rootfs(workspace)?;
    promtool::fetch(workspace)?;
    etcd::fetch(workspace)?;
    newer_nft(workspace)?;
    if conda::is_available() {
        ansible::fetch_newest(workspace)?;
        deno::fetch(workspace)?;
        kubernetes::fetch(workspace, false)?;
    }
    Ok(())
}

/// Builds the user-mode kernels of a default run, unless they are cached or prebuilt.
pub fn build_default_kernels(workspace: &Workspace) -> Result<()> {
    for kernel in [vm::Kernel::V6_1, vm::Kernel::V6_12] {
        vm::user_mode_kernel(workspace, kernel)?;
    }
    match vm::user_mode_kernel(workspace, vm::Kernel::Newest) {
        Err(error) if error.is::<vm::OutdatedRecipe>() => {
            ui::warn(format_args!("the tests will use Linux 6.12: {error:#}"));
            Ok(())
        }
        built => built.map(drop),
    }
}

/// Returns a root file system with the `nft` of Debian 13.
pub(super) fn newer_nft(workspace: &Workspace) -> Result<PathBuf> {
    rootfs::fetch_minimal(
        workspace,
        "trixie",
        Target::native()?,
        &["nftables", "netbase"],
    )
}
