//! Builds the previous release, for tests of mixed-version clusters. Its sources and BPF object
//! come from the Git history, and are compiled with the current toolchain.
//!
//! `previous-release` in the root `Cargo.toml` specifies the commit. The build reuses the
//! dependencies compiled for the current release, so only the workspace crates are compiled.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};

use crate::atomic::{create_dir_atomically, write_if_changed};
use crate::workspace::Workspace;
use crate::{bpf_object, command, ui};

/// The binaries of the previous release that are cached.
const PROGRAMS: [&str; 3] = ["overlay", "overlay-agent", "overlay-agent-kubernetes"];

/// Builds the previous release into the shared cache, and returns the path of its `overlay` binary.
pub fn build(workspace: &Workspace) -> Result<PathBuf> {
    let commit = &workspace.previous_release;
    let entry = workspace
        .store
        .get_or_create("previous-release", &[commit], |entry| {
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
    let read = |path: &Path| {
        fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))
    };
    let manifest = source.join("Cargo.toml");
    let text = with_current_profile(
        &read(&manifest)?,
        &read(&workspace.root.join("Cargo.toml"))?,
    )?;
    write_if_changed(&manifest, text.as_bytes())?;
    let mut cargo = command::cargo_without_wrapper();
    cargo
        .current_dir(&source)
        // `--workspace` enables more of the features with which the dependencies were compiled.
        .args(["build", "--workspace", "--locked"])
        .args(PROGRAMS.map(|program| format!("--bin={program}")))
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_TARGET_DIR", root.join("target"))
        .env("CARGO_BUILD_BUILD_DIR", &workspace.build)
        // Without this variable, the build script would embed the newest BPF object, which belongs
        // to the current release.
        .env("OVERLAY_BPF_OBJECT", bpf_object::checked_in_path(&source));
    command::run(&mut cargo).context("failed to build the previous release")?;
    for program in PROGRAMS {
        let built = root.join("target/debug").join(program);
        fs::copy(&built, directory.join(program))
            .with_context(|| format!("failed to copy {}", built.display()))?;
    }
    fs::remove_dir_all(&root).with_context(|| format!("failed to remove {}", root.display()))
}

/// Returns the manifest `previous` with the profiles of the manifest `current`, because cargo reuses
/// a dependency only with the same settings. The release's own crates get the cheapest settings.
fn with_current_profile(previous: &str, current: &str) -> Result<String> {
    let (mut manifest, mut current): (toml::Table, toml::Table) =
        (previous.parse()?, current.parse()?);
    let packages = current
        .get_mut("profile")
        .and_then(|it| it.get_mut("dev")?.get_mut("package")?.as_table_mut());
    let packages = packages.context("Cargo.toml has no table `profile.dev.package`")?;
    let cheapest: toml::Table = "opt-level = 0\ndebug = false\nstrip = 'debuginfo'".parse()?;
    for name in ["overlay-agent", "overlay-core", "overlay-protocols"] {
        packages.insert(name.to_owned(), cheapest.clone().into());
    }
    manifest.extend(current.into_iter().filter(|(key, _)| key == "profile"));
    Ok(toml::to_string(&manifest)?)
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
