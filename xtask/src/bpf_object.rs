//! Maintains the checked-in BPF object and the record of its build inputs. The checked-in object
//! allows the agent to be built without xtask.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::atomic::write_if_changed;
use crate::workspace::Workspace;
use crate::{store, ui};

/// The inputs of a BPF object's build. Identical inputs produce an identical object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// The compiler's release, host triple and LLVM version.
    pub compiler: String,
    pub linker: String,
    /// SHA-256 of the sources of `overlay-ebpf`.
    pub sources: String,
}

/// Returns the path of the checked-in object in the repository at `root`. `host/loader/build.rs`
/// must use the same path.
pub fn checked_in_path(root: &Path) -> PathBuf {
    root.join("overlay-agent/bpf/overlay.o")
}

fn provenance_path(object: &Path) -> PathBuf {
    object.with_extension("json")
}

/// Writes a BPF object, and its provenance to a `.json` file in the same directory.
pub fn write(object: &Path, bytes: &[u8], provenance: &Provenance) -> Result<()> {
    write_if_changed(object, bytes)?;
    let mut json = serde_json::to_string_pretty(provenance)?;
    json.push('\n');
    write_if_changed(&provenance_path(object), json.as_bytes()).map(drop)
}

/// Replaces the checked-in object with the most recently built one. Fails if the sources have
/// changed since that build.
pub fn update_checked_in(workspace: &Workspace) -> Result<()> {
    let (built, provenance) = read(&workspace.last_built_object())?;
    ensure!(
        provenance.sources == hash_sources(&workspace.root)?,
        "the sources of `overlay-ebpf` changed during the build: run the command again"
    );
    let object = checked_in_path(&workspace.root);
    write(&object, &built, &provenance)?;
    ui::note(format_args!(
        "wrote {}: commit it together with the source change",
        object.display()
    ));
    Ok(())
}

/// Returns the path of the checked-in object if it was built from the current sources.
pub fn checked_in_if_current(workspace: &Workspace) -> Result<Option<PathBuf>> {
    let object = checked_in_path(&workspace.root);
    let Ok((_, provenance)) = read(&object) else {
        return Ok(None);
    };
    Ok((provenance.sources == hash_sources(&workspace.root)?).then_some(object))
}

/// Updates the modification time of the locally built BPF object `built` if the agent's build
/// script would otherwise embed a different, checked-in object.
///
/// The build script picks the newer of the two files, and a rebuild with unchanged output does not
/// rewrite `built`.
pub fn touch_if_shadowed(workspace: &Workspace, built: &Path) -> Result<()> {
    let checked_in = checked_in_path(&workspace.root);
    let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified());
    let Ok(checked_in_mtime) = modified(&checked_in) else {
        return Ok(());
    };
    if modified(built)? <= checked_in_mtime && fs::read(built)? != fs::read(&checked_in)? {
        File::open(built)?.set_modified(SystemTime::now())?;
    }
    Ok(())
}

fn read(object: &Path) -> Result<(Vec<u8>, Provenance)> {
    let read =
        |path: &Path| fs::read(path).with_context(|| format!("failed to read {}", path.display()));
    let provenance_file = provenance_path(object);
    let provenance = serde_json::from_slice(&read(&provenance_file)?)
        .with_context(|| format!("failed to read {}", provenance_file.display()))?;
    Ok((read(object)?, provenance))
}

/// Hashes the manifest and the Rust sources of `overlay-ebpf` in the repository at `root`.
pub fn hash_sources(root: &Path) -> Result<String> {
    let package = root.join("overlay-ebpf");
    let mut files = vec![package.join("Cargo.toml")];
    collect_rust_files(&package.join("src"), &mut files)?;
    files.sort();
    let mut parts = Vec::new();
    for file in files {
        parts.push(
            file.strip_prefix(root)?
                .to_string_lossy()
                .into_owned()
                .into(),
        );
        parts.push(fs::read(&file).with_context(|| format!("failed to read {}", file.display()))?);
    }
    Ok(store::hash(parts))
}

fn collect_rust_files(directory: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    let entries = fs::read_dir(directory)
        .with_context(|| format!("failed to read {}", directory.display()))?;
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            collect_rust_files(&entry.path(), files)?;
        } else if entry.path().extension().is_some_and(|kind| kind == "rs") {
            files.push(entry.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMEDY: &str = "`cargo xtask build --keep` rebuilds it";

    #[test]
    fn checked_in_bpf_object_matches_sources() {
        let workspace = Workspace::find().expect("a workspace");
        let (_, checked_in) = read(&checked_in_path(&workspace.root)).expect(REMEDY);
        let sources = hash_sources(&workspace.root).expect("sources");
        assert_eq!(checked_in.sources, sources, "{REMEDY}");
    }

    #[test]
    fn checked_in_bpf_object_is_reproducible() {
        let workspace = Workspace::find().expect("a workspace");
        let (checked_in, checked_in_provenance) =
            read(&checked_in_path(&workspace.root)).expect(REMEDY);
        match read(&workspace.last_built_object()) {
            Ok((built, built_provenance)) if built_provenance == checked_in_provenance => {
                assert!(
                    built == checked_in,
                    "the rebuilt object differs from the checked-in one; {REMEDY}"
                );
            }
            Ok((_, built_provenance)) => {
                println!(
                    "SKIPPED: the last build used {built_provenance:?}, not {checked_in_provenance:?}; {REMEDY}"
                )
            }
            Err(_) => println!(
                "SKIPPED: the BPF programs were not compiled: run `cargo xtask build` first"
            ),
        }
    }
}
