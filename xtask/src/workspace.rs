//! Locates the workspace and its build directories.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::store::Store;
use crate::{cargo_metadata, command, ui};

/// The directories and workspace metadata that xtask commands use.
#[derive(Debug, Clone)]
pub struct Workspace {
    /// The directory of the root `Cargo.toml`.
    pub root: PathBuf,
    /// Cargo's target directory.
    pub target: PathBuf,
    /// Cargo's directory for intermediate artifacts (`build.build-dir`). It defaults to the target
    /// directory.
    pub build: PathBuf,
    /// The Git commit of the previous release.
    pub previous_release: String,
    /// The cache that all clones on this machine share.
    pub store: Store,
}

impl Workspace {
    /// Locates the workspace with `cargo metadata`, which honours `CARGO_TARGET_DIR` and cargo's
    /// configuration files.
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
        if let Some(dir) = std::env::var_os("CARGO_MANIFEST_DIR") {
            // The builds run in the workspace root, so a relative `CARGO_TARGET_DIR` must be
            // resolved there too.
            cargo.current_dir(Path::new(&dir).join(".."));
        }
        let Metadata {
            workspace_root,
            target_directory,
            build_directory,
            metadata,
        } = cargo_metadata::read::<Metadata>(&mut cargo, &["--no-deps"])
            .context("failed to locate the workspace with cargo")?;
        Ok(Self {
            store: Store::locate(&target_directory.join("xtask/store")),
            root: workspace_root,
            target: target_directory,
            build: build_directory,
            previous_release: metadata.previous_release,
        })
    }

    /// Returns the directory for the files that xtask generates for this clone. It is always safe
    /// to delete.
    pub fn cache_dir(&self) -> PathBuf {
        self.target.join("xtask")
    }

    /// Returns the path of the BPF object that the agent embeds. `host/loader/build.rs` must use
    /// the same path.
    pub fn bpf_object(&self) -> PathBuf {
        self.build.join("bpf").join("overlay.o")
    }

    /// Returns the path of the most recently built BPF object without logging. Its provenance file
    /// is in the same directory.
    pub fn last_built_object(&self) -> PathBuf {
        self.cache_dir().join("overlay.o")
    }

    /// Returns the path of the BPF object with logging, which tests load. It is separate from
    /// [`Self::bpf_object`], so that rebuilding it does not rebuild the agent.
    pub fn log_object(&self) -> PathBuf {
        self.cache_dir().join("overlay-log.o")
    }

    /// Returns the path of the `overlay` binary for the release or debug profile.
    pub fn overlay_binary(&self, release: bool) -> PathBuf {
        let profile = if release { "release" } else { "debug" };
        self.target.join(profile).join("overlay")
    }

    /// Takes a file lock that prevents two xtask processes in this clone from installing packages
    /// or toolchains concurrently. The kernel releases the lock even if this process crashes.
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

/// Returns the workspace root without running cargo. The path is read at run time, because a cached
/// test binary may serve another clone.
#[cfg(test)]
pub fn root_in_tests() -> PathBuf {
    Path::new(&std::env::var("CARGO_MANIFEST_DIR").unwrap()).join("..")
}

/// Returns the text of a file, given its path relative to `docs/`.
#[cfg(test)]
pub fn read_doc(name: &str) -> String {
    std::fs::read_to_string(root_in_tests().join("docs").join(name)).unwrap()
}

/// Whether `path` is in one of the agent's crates that perform no I/O.
pub fn is_sans_io(path: &Path) -> bool {
    let is_in = |name: &&str| {
        let directory = Path::new("overlay-agent").join(name);
        path.ancestors().any(|it| it.ends_with(&directory))
    };
    [
        "core",
        "host/nftables",
        "protocols/diagnostics",
        "protocols/manifests",
    ]
    .iter()
    .any(is_in)
}

/// Returns the Rust files in `directory` and below. A missing directory has none.
pub fn source_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() && !path.ends_with("target") {
            files.extend(source_files(&path));
        } else if path.extension().is_some_and(|it| it == "rs") {
            files.push(path);
        }
    }
    files
}
