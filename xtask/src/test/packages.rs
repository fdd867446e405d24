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

/// Part of the cache key. Increment it whenever the output of [`install_debian`] changes.
const RECIPE_VERSION: &str = "1";

/// The packages of the controller and the hosts in the Ansible tests.
const ANSIBLE_PACKAGES: &str = "systemd,dbus,openssh-server,openssh-client,sudo,ansible-core,python3-apt,nftables,iproute2,procps,kmod,ufw,firewalld";

/// The hosts in the Ansible tests mount this directory, so it has the packages of both releases.
const ANSIBLE_PACKAGE_DIR: &str = "packages-for-ansible";

const TOOLS: &[tools::Tool] = &[tools::Tool {
    probe: &["mmdebstrap"],
    packages: &["mmdebstrap"],
    purpose: "installs a Debian system for the package tests",
}];

/// Builds the root file system and both packages. Returns each path with the environment variable
/// that passes it to tests.
///
/// `previous_overlay` is the `overlay` binary of the previous release.
pub fn prepare(
    workspace: &Workspace,
    previous_overlay: &Path,
) -> Result<Vec<(&'static str, PathBuf)>> {
    let debian = debian_rootfs(workspace)?;
    let _timed = ui::timed("packaging this release and the previous release");
    let out = workspace.cache_dir().join("packages");
    create_dir_atomically(&out, |_| Ok(()))?;
    Ok(vec![
        ("OVERLAY_DEBIAN", debian),
        ("OVERLAY_PACKAGE", pack_current(workspace, &out)?),
        (
            "OVERLAY_PREVIOUS_PACKAGE",
            pack_previous(workspace, previous_overlay, &out)?,
        ),
    ])
}

/// Like [`prepare`], for the tests that run the Ansible role. Their controller and hosts boot from
/// the same root file system.
pub fn prepare_for_ansible(workspace: &Workspace) -> Result<Vec<(&'static str, PathBuf)>> {
    let key = [RECIPE_VERSION, SUITE, ANSIBLE_PACKAGES];
    let debian = install_debian(workspace, "ansible", &key, ANSIBLE_PACKAGES)?;
    let _timed = ui::timed("building the packages for the Ansible tests");
    let out = workspace.cache_dir().join(ANSIBLE_PACKAGE_DIR);
    create_dir_atomically(&out, |_| Ok(()))?;
    Ok(vec![
        ("OVERLAY_ANSIBLE_DEBIAN", debian),
        ("OVERLAY_ANSIBLE_PACKAGE", pack_current(workspace, &out)?),
    ])
}

/// Builds the package from which the Ansible role upgrades. Call [`prepare_for_ansible`] first.
pub fn prepare_for_ansible_upgrade(
    workspace: &Workspace,
    previous_overlay: &Path,
) -> Result<Vec<(&'static str, PathBuf)>> {
    let out = workspace.cache_dir().join(ANSIBLE_PACKAGE_DIR);
    let package = pack_previous(workspace, previous_overlay, &out)?;
    Ok(vec![("OVERLAY_ANSIBLE_PREVIOUS_PACKAGE", package)])
}

fn pack_current(workspace: &Workspace, out: &Path) -> Result<PathBuf> {
    let overlay = &workspace.overlay_binary(false);
    let release = Release::from_git(workspace)?;
    dist::build_test_deb(workspace, &release, directory_of(overlay)?, None, out)
}

fn pack_previous(workspace: &Workspace, overlay: &Path, out: &Path) -> Result<PathBuf> {
    let release = Release {
        version: "0".to_owned(),
        epoch: Release::from_git(workspace)?.epoch,
    };
    let configuration = previous_release::read_file(workspace, "docs/overlay-agent.toml")?;
    let programs = directory_of(overlay)?;
    dist::build_test_deb(workspace, &release, programs, Some(configuration), out)
}

fn directory_of(binary: &Path) -> Result<&Path> {
    binary
        .parent()
        .context("the path of the binary has no parent directory")
}

/// Returns a Debian root file system with the package's dependencies installed. It is created in
/// the shared cache on first use.
pub fn debian_rootfs(workspace: &Workspace) -> Result<PathBuf> {
    install_debian(workspace, "debian", &[RECIPE_VERSION, SUITE], "nftables")
}

/// Returns the cache entry for `kind` and `key`: a Debian system with the comma-separated
/// `packages`.
fn install_debian(
    workspace: &Workspace,
    kind: &str,
    key: &[&str],
    packages: &str,
) -> Result<PathBuf> {
    tools::ensure(workspace, TOOLS)?;
    workspace.store.get_or_create(kind, key, |entry| {
        let _timed = ui::timed(format_args!("installing Debian {SUITE} into a directory"));
        let sources = entry.with_extension("list");
        fs::write(&sources, mirror::sources_list(SUITE)?)
            .context("failed to write a sources list")?;
        let mut mmdebstrap = Command::new("mmdebstrap");
        mmdebstrap
            .args(["--quiet", "--mode=root", "--variant=apt"])
            .arg(format!("--include={packages}"))
            .arg(SUITE)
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
