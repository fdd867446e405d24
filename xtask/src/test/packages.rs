//! Prepares the inputs of the package tests: a fresh Debian root file system, and packages
//! of the current and previous releases.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::atomic::create_dir_atomically;
use crate::dist::{self, Format, Release};
use crate::workspace::Workspace;
use crate::{command, mirror, previous_release, tools, ui};

const SUITE: &str = "bookworm";

/// Part of the cache key. Increment it whenever the output of [`install_debian`] changes.
const RECIPE_VERSION: &str = "1";

/// The packages of the controller and the hosts in the Ansible tests.
const ANSIBLE_PACKAGES: &str = "systemd,dbus,openssh-server,openssh-client,sudo,ansible-core,python3-apt,nftables,iproute2,procps,kmod,ufw,firewalld,dnf,rpm,systemd-resolved,dnsmasq-base,bind9-dnsutils";

/// The simulated hosts mount this directory, so it has the packages of both releases.
const PACKAGE_DIR: &str = "packages";

const TOOLS: &[tools::Tool] = &[tools::Tool {
    probe: &["mmdebstrap"],
    packages: &["mmdebstrap"],
    purpose: "installs a Debian system for the package tests",
}];

/// Deletes the packages of earlier runs, and builds the Debian package and the RPM of the current
/// release. Returns each path with the environment variable that passes it to tests.
pub fn pack_current(workspace: &Workspace) -> Result<Vec<(&'static str, PathBuf)>> {
    let _timed = ui::timed("packaging this release");
    let out = &workspace.cache_dir().join(PACKAGE_DIR);
    create_dir_atomically(out, |_| Ok(()))?;
    let overlay = &workspace.overlay_binary(false);
    let release = Release::from_git(workspace)?;
    let files = dist::collect_test_files(workspace, &release, directory_of(overlay)?, None)?;
    let build = |format| dist::build_test_package(workspace, format, &release, &files, out);
    Ok(vec![
        ("OVERLAY_PACKAGE", build(Format::Deb)?),
        ("OVERLAY_RPM", build(Format::Rpm)?),
    ])
}

/// Builds a package of the previous release. Call [`pack_current`] first.
pub fn pack_previous(workspace: &Workspace, format: Format) -> Result<PathBuf> {
    let overlay = &previous_release::build(workspace)?;
    let _timed = ui::timed("packaging the previous release");
    let out = &workspace.cache_dir().join(PACKAGE_DIR);
    let release = Release {
        version: "0".to_owned(),
        epoch: Release::from_git(workspace)?.epoch,
    };
    let configuration = previous_release::read_file(workspace, "docs/overlay-agent.toml")?;
    let programs = directory_of(overlay)?;
    let files = dist::collect_test_files(workspace, &release, programs, Some(configuration))?;
    dist::build_test_package(workspace, format, &release, &files, out)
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

/// Returns the root file system from which the controller and the hosts of the Ansible tests boot.
pub fn ansible_rootfs(workspace: &Workspace) -> Result<PathBuf> {
    let key = [RECIPE_VERSION, SUITE, ANSIBLE_PACKAGES];
    install_debian(workspace, "ansible", &key, ANSIBLE_PACKAGES)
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
