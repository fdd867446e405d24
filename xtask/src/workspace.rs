//! Where things are: the workspace, its target directory, and what xtask keeps
//! there.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::store::Store;
use crate::{command, ui};

/// The directories xtask works with.
#[derive(Debug, Clone)]
pub struct Workspace {
    /// The directory of the root `Cargo.toml`.
    pub root: PathBuf,
    /// Cargo's target directory.
    pub target: PathBuf,
    /// Where cargo keeps what it makes on the way; the target directory, unless a setting names another.
    pub build: PathBuf,
    /// Commit of the release before this one.
    pub previous_release: String,
    /// What all clones on this machine share.
    pub store: Store,
}

impl Workspace {
    /// Asks cargo, which knows of `CARGO_TARGET_DIR` and of configuration files.
    pub fn find() -> Result<Self> {
        #[derive(serde::Deserialize)]
        struct Metadata {
            workspace_root: PathBuf,
            target_directory: PathBuf,
            build_directory: PathBuf,
            metadata: Releases,
        }
        #[derive(serde::Deserialize)]
        #[serde(rename_all = "kebab-case")]
        struct Releases {
            previous_release: String,
        }
        let mut cargo = command::cargo();
        cargo.args(["metadata", "--no-deps", "--format-version=1"]);
        if let Some(dir) = std::env::var_os("CARGO_MANIFEST_DIR") {
            // The builds run in the workspace root, so a relative `CARGO_TARGET_DIR` must be resolved there too.
            cargo.current_dir(Path::new(&dir).join(".."));
        }
        let json =
            command::capture(&mut cargo).context("failed to locate the workspace with cargo")?;
        let Metadata {
            workspace_root,
            target_directory,
            build_directory,
            metadata,
        } = serde_json::from_str(&json)
            .context("failed to parse the output of `cargo metadata`")?;
        Ok(Self {
            store: Store::locate(&target_directory.join("xtask/store")),
            root: workspace_root,
            target: target_directory,
            build: build_directory,
            previous_release: metadata.previous_release,
        })
    }

    /// What xtask itself makes and keeps for this clone. Removing it is always safe.
    pub fn cache_dir(&self) -> PathBuf {
        self.target.join("xtask")
    }

    /// The BPF object that the agent embeds. `overlay-agent/build.rs` knows this
    /// path too.
    pub fn bpf_object(&self) -> PathBuf {
        self.build.join("bpf").join("overlay.o")
    }

    /// The object without logging that was built last, with a note of what it is made of.
    pub fn last_built_object(&self) -> PathBuf {
        self.cache_dir().join("overlay.o")
    }

    /// The object with logging that tests load, beside the one above: a change
    /// of it must not rebuild the agent.
    pub fn log_object(&self) -> PathBuf {
        self.cache_dir().join("overlay-log.o")
    }

    /// The `overlay` command of this profile.
    pub fn overlay_binary(&self, release: bool) -> PathBuf {
        let profile = if release { "release" } else { "debug" };
        self.target.join(profile).join("overlay")
    }

    /// Held while shared state (packages, toolchain, kernels) is made, so that
    /// two xtasks do not make it twice. The kernel releases it however we end.
    pub fn lock(&self) -> Result<File> {
        let path = self.cache_dir().join("lock");
        fs::create_dir_all(self.cache_dir())
            .with_context(|| format!("failed to create {}", self.cache_dir().display()))?;
        let file =
            File::create(&path).with_context(|| format!("failed to create {}", path.display()))?;
        if file.try_lock().is_err() {
            ui::note("waiting for another xtask process to finish setting up this workspace");
            file.lock()
                .with_context(|| format!("failed to lock {}", path.display()))?;
        }
        Ok(file)
    }
}

/// Makes the directory `to` by filling a temporary one beside it and renaming,
/// so that an interrupted run leaves nothing that looks finished.
pub fn create_dir_atomically(to: &Path, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let partial = append_suffix(to, "partial");
    remove_dir_if_exists(&partial)?;
    fs::create_dir_all(&partial)
        .with_context(|| format!("failed to create {}", partial.display()))?;
    fill(&partial)?;
    remove_dir_if_exists(to)?;
    fs::rename(&partial, to)
        .with_context(|| format!("failed to rename {} to {}", partial.display(), to.display()))
}

/// Writes `to` by way of a temporary file and a rename, and only when that
/// changes it: an unchanged modification time keeps cargo's caches warm.
pub fn write_if_changed(to: &Path, bytes: &[u8]) -> Result<bool> {
    if fs::read(to).is_ok_and(|old| old == bytes) {
        return Ok(false);
    }
    if let Some(dir) = to.parent() {
        fs::create_dir_all(dir).with_context(|| format!("failed to create {}", dir.display()))?;
    }
    let partial = append_suffix(to, &format!("partial.{}", std::process::id()));
    fs::write(&partial, bytes).with_context(|| format!("failed to write {}", partial.display()))?;
    fs::rename(&partial, to)
        .with_context(|| format!("failed to rename {} to {}", partial.display(), to.display()))?;
    Ok(true)
}

/// `6.1` → `6.1.partial`; `Path::with_extension` would take `.1` away.
fn append_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(suffix);
    name.into()
}

fn remove_dir_if_exists(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("failed to remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}
