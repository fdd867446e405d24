//! Prepares the inputs of the Debian package tests: a fresh Debian root file system, and packages
//! of the current and previous releases.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::atomic::create_dir_atomically;
use crate::dist::{self, Release};
use crate::workspace::Workspace;
use crate::{command, mirror, previous_release, tools, ui};

const SUITE: &str = "bookworm";

/// Part of the cache key. Increment it whenever the output of [`debian_rootfs`] changes.
const RECIPE_VERSION: &str = "1";

const TOOLS: &[tools::Tool] = &[tools::Tool {
    probe: &["mmdebstrap"],
    packages: &["mmdebstrap"],
    purpose: "installs a Debian system for the package tests",
}];

/// Builds the root file system and both packages. Returns each path with the environment variable
/// that passes it to tests.
///
/// `overlay` and `previous_overlay` are the `overlay` binaries of the two releases.
pub fn prepare(
    workspace: &Workspace,
    overlay: &Path,
    previous_overlay: &Path,
) -> Result<Vec<(&'static str, PathBuf)>> {
    let debian = debian_rootfs(workspace)?;
    let _timed = ui::timed("packaging this release and the previous release");
    let release = Release::from_git(workspace)?;
    let previous_release = Release {
        version: "0".to_owned(),
        epoch: release.epoch,
    };
    let configuration = previous_release::read_file(workspace, "docs/overlay-agent.toml")?;
    let out = workspace.cache_dir().join("packages");
    create_dir_atomically(&out, |_| Ok(()))?;
    let pack = |release: &Release, overlay: &Path, configuration| {
        let programs = overlay
            .parent()
            .context("the path of the binary has no parent directory")?;
        dist::build_test_deb(workspace, release, programs, configuration, &out)
    };
    Ok(vec![
        ("OVERLAY_DEBIAN", debian),
        ("OVERLAY_PACKAGE", pack(&release, overlay, None)?),
        (
            "OVERLAY_PREVIOUS_PACKAGE",
            pack(&previous_release, previous_overlay, Some(configuration))?,
        ),
    ])
}

/// Returns a Debian root file system with the package's dependencies installed. It is created in
/// the shared cache on first use.
pub fn debian_rootfs(workspace: &Workspace) -> Result<PathBuf> {
    tools::ensure(workspace, TOOLS)?;
    workspace
        .store
        .get_or_create("debian", &[RECIPE_VERSION, SUITE], |entry| {
            let _timed = ui::timed(format_args!("installing Debian {SUITE} into a directory"));
            let sources = entry.with_extension("list");
            fs::write(&sources, mirror::sources_list(SUITE)?)
                .context("failed to write a sources list")?;
            let mut mmdebstrap = Command::new("mmdebstrap");
            mmdebstrap
                .args(["--quiet", "--mode=root", "--variant=apt"])
                .args(["--include=nftables", SUITE])
                .arg(entry)
                .arg(&sources);
            let result = command::run(&mut mmdebstrap);
            fs::remove_file(&sources).context("failed to remove a sources list")?;
            result?;
            // Disable dpkg's `fsync` calls, because tests install into a disposable copy.
            fs::write(entry.join("etc/dpkg/dpkg.cfg.d/fast"), "force-unsafe-io\n")
                .context("failed to configure dpkg")
        })
}
