//! Builds the previous release, for tests of mixed-version clusters. Its sources and BPF object
//! come from the Git history, and are compiled with the current toolchain.
//!
//! `previous-release` in the root `Cargo.toml` specifies the commit. The build reuses the
//! compiled dependencies whose versions have not changed since.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};

use crate::atomic::create_dir_atomically;
use crate::workspace::Workspace;
use crate::{bpf_object, command, ui};

/// The binaries of the previous release that are cached.
const PROGRAMS: [&str; 2] = ["overlay", "overlay-agent"];

/// Part of the cache key. Increment it whenever the output of [`compile`] changes.
const RECIPE_VERSION: &str = "2";

/// Builds the previous release into the shared cache, and returns the path of its `overlay` binary.
pub fn build(workspace: &Workspace) -> Result<PathBuf> {
    let commit = &workspace.previous_release;
    let entry =
        workspace
            .store
            .get_or_create("previous-release", &[commit, RECIPE_VERSION], |entry| {
                let _timed = ui::timed(format_args!("building the previous release ({commit})"));
                compile(workspace, commit, entry)
            })?;
    Ok(entry.join("overlay"))
}

/// Returns the content that the repository file `path` had in the previous release.
pub fn read_file(workspace: &Workspace, path: &str) -> Result<Vec<u8>> {
    let mut git = git(workspace);
    git.args(["show", &format!("{}:{path}", workspace.previous_release)]);
    Ok(command::capture(&mut git)?.into_bytes())
}

/// Builds `commit` and copies its binaries into `directory`.
fn compile(workspace: &Workspace, commit: &str, directory: &Path) -> Result<()> {
    let root = workspace.cache_dir().join("previous-release");
    let source = root.join("source");
    create_dir_atomically(&source, |partial| extract(workspace, commit, partial))?;
    let mut cargo = command::cargo_without_wrapper();
    cargo
        .current_dir(&source)
        .args(["build", "--package=overlay-agent", "--bins", "--locked"])
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_TARGET_DIR", root.join("target"))
        .env("CARGO_BUILD_BUILD_DIR", &workspace.build)
        // Without this variable, the build script would embed the newest BPF object, which belongs
        // to the current release.
        .env("OVERLAY_BPF_OBJECT", bpf_object::checked_in_path(&source));
    command::run(&mut cargo).context("failed to build the previous release")?;
    for program in PROGRAMS {
        let built = root.join("target/debug").join(program);
        // The debug information is two thirds of each file, and several tests copy the files.
        let mut strip = Command::new("strip");
        strip.args(["--strip-debug", "-o"]);
        command::run(strip.arg(directory.join(program)).arg(built))?;
    }
    fs::remove_dir_all(&root).with_context(|| format!("failed to remove {}", root.display()))
}

fn git(workspace: &Workspace) -> Command {
    let mut git = Command::new("git");
    git.arg("-C").arg(&workspace.root);
    git
}

/// Whether this clone contains the previous release's commit.
pub fn is_available(workspace: &Workspace) -> bool {
    let commit = &workspace.previous_release;
    let mut git = git(workspace);
    git.args(["cat-file", "-e", &format!("{commit}^{{commit}}")])
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command::succeeds(&mut git)
}

/// Extracts the source tree of `commit` into `directory`.
pub fn extract(workspace: &Workspace, commit: &str, directory: &Path) -> Result<()> {
    let archive = directory.join("source.tar");
    command::run(
        git(workspace)
            .args(["archive", "--format=tar", "--output"])
            .arg(&archive)
            .arg(commit),
    )?;
    let mut tar = Command::new("tar");
    tar.arg("-xf").arg(&archive).arg("-C").arg(directory);
    command::run(&mut tar)?;
    fs::remove_file(&archive).with_context(|| format!("failed to remove {}", archive.display()))
}
