//! Builds the release tarball for hosts that cannot install the packages. It contains the same
//! files as the packages.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::Compression;
use super::release::Release;
use crate::command;

/// Creates a reproducible `.tar.gz` of the directory `stage` in `out`, and returns its path. The
/// archive is named after the directory.
pub fn build(
    stage: &Path,
    release: &Release,
    compression: Compression,
    out: &Path,
) -> Result<PathBuf> {
    let name = stage
        .file_name()
        .context("the path of the directory to archive has no final component")?;
    let archive = out.join(format!("{}.tar.gz", name.display()));
    let gzip = match compression {
        Compression::Small => "gzip --no-name",
        Compression::Fast => "gzip --no-name --fast",
    };
    let mut tar = Command::new("tar");
    tar.args(["--create", "--format=gnu", "--sort=name"])
        .args(["--owner=root:0", "--group=root:0"])
        .arg(format!("--mtime=@{}", release.epoch))
        .arg(format!("--use-compress-program={gzip}"))
        .arg("--file")
        .arg(&archive)
        .arg("--directory")
        .arg(
            stage
                .parent()
                .context("the directory to archive has no parent directory")?,
        )
        .arg(name);
    command::run(&mut tar)?;
    Ok(archive)
}
