//! Builds the RPM, which has the files and the maintainer scripts of the Debian package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::Compression;
use super::release::Release;
use super::tree::InstallTree;
use crate::atomic::create_dir_atomically;
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{command, tools};

/// Writes the RPM with `files` into `out`, and returns its path.
pub fn build(
    workspace: &Workspace,
    files: &InstallTree,
    target: Target,
    release: &Release,
    compression: Compression,
    out: &Path,
) -> Result<PathBuf> {
    tools::ensure(workspace, tools::RPM_TOOLS)?;
    let name = format!("overlay-{}-1.{}.rpm", release.version, target.linux_arch());
    let packaging = workspace.root.join("overlay-agent/packaging");
    let scratch = out.join("rpmbuild");
    create_dir_atomically(&scratch, |scratch| files.write(&scratch.join("files")))?;
    let payload = match compression {
        Compression::Small => "w2.xzdio",
        Compression::Fast => "w1.zstdio",
    };
    let macros = [
        format!("_topdir {}", scratch.display()),
        format!("_dbpath {}/database", scratch.display()),
        format!("_rpmdir {}", out.display()),
        format!("_rpmfilename {name}"),
        format!("_binary_payload {payload}"),
        format!("overlay_version {}", release.version),
        format!("overlay_files {}/files", scratch.display()),
        format!("overlay_scripts {}/debian", packaging.display()),
    ];
    let mut rpmbuild = Command::new("rpmbuild");
    rpmbuild
        .args(["-bb", "--quiet", "--target"])
        .arg(format!("{}-linux", target.linux_arch()))
        .args(macros.iter().flat_map(|it| ["--define", it.as_str()]))
        .arg(packaging.join("rpm/overlay.spec"))
        .env("SOURCE_DATE_EPOCH", release.epoch.to_string());
    let built = command::capture(&mut rpmbuild);
    fs::remove_dir_all(&scratch)
        .with_context(|| format!("failed to remove {}", scratch.display()))?;
    built.map(|_| out.join(name))
}
