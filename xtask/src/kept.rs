//! The BPF object in the repository, for whoever builds the agent without xtask, and a note of what it was made of.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::workspace::{Workspace, write_if_changed};
use crate::{store, ui};

/// What an object was made of. Whoever has the same gets the same bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MadeOf {
    /// Its release, its LLVM and the machine it runs on.
    pub compiler: String,
    pub linker: String,
    /// SHA-256 of the sources of `overlay-ebpf`.
    pub sources: String,
}

/// The object in the sources below `root`. `overlay-agent/build.rs` knows this path, too.
pub fn object(root: &Path) -> PathBuf {
    root.join("overlay-agent/bpf/overlay.o")
}

fn note(object: &Path) -> PathBuf {
    object.with_extension("json")
}

/// Writes an object, and beside it what it is made of.
pub fn write(object: &Path, bytes: &[u8], made_of: &MadeOf) -> Result<()> {
    write_if_changed(object, bytes)?;
    let mut json = serde_json::to_string_pretty(made_of)?;
    json.push('\n');
    write_if_changed(&note(object), json.as_bytes()).map(drop)
}

/// Puts the object that was built last into the repository.
pub fn keep(workspace: &Workspace) -> Result<()> {
    let (built, made_of) = read(&workspace.last_built_object())?;
    ensure!(
        made_of.sources == hash(&workspace.root)?,
        "the sources of `overlay-ebpf` changed during the build: run the command again"
    );
    let object = object(&workspace.root);
    write(&object, &built, &made_of)?;
    ui::note(format_args!(
        "wrote {}: commit it together with the source change",
        object.display()
    ));
    Ok(())
}

/// The object in the repository, if it was made of the present sources.
pub fn current(workspace: &Workspace) -> Result<Option<PathBuf>> {
    let object = object(&workspace.root);
    let Ok((_, made_of)) = read(&object) else {
        return Ok(None);
    };
    Ok((made_of.sources == hash(&workspace.root)?).then_some(object))
}

/// Has the agent's build take `built`. It takes the newer one, and an object that did not change is not written anew.
pub fn prefer(workspace: &Workspace, built: &Path) -> Result<()> {
    let kept = object(&workspace.root);
    let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified());
    let Ok(kept_at) = modified(&kept) else {
        return Ok(());
    };
    if modified(built)? <= kept_at && fs::read(built)? != fs::read(&kept)? {
        File::open(built)?.set_modified(SystemTime::now())?;
    }
    Ok(())
}

fn read(object: &Path) -> Result<(Vec<u8>, MadeOf)> {
    let read =
        |path: &Path| fs::read(path).with_context(|| format!("failed to read {}", path.display()));
    let note = note(object);
    let made_of = serde_json::from_slice(&read(&note)?)
        .with_context(|| format!("failed to read {}", note.display()))?;
    Ok((read(object)?, made_of))
}

/// The hash of the sources below `root`.
pub fn hash(root: &Path) -> Result<String> {
    let package = root.join("overlay-ebpf");
    let mut files = vec![package.join("Cargo.toml")];
    collect(&package.join("src"), &mut files)?;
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

fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    let entries = fs::read_dir(directory)
        .with_context(|| format!("failed to read {}", directory.display()))?;
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            collect(&entry.path(), files)?;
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
    fn the_kept_object_is_of_these_sources() {
        let workspace = Workspace::find().expect("a workspace");
        let (_, kept) = read(&object(&workspace.root)).expect(REMEDY);
        let sources = hash(&workspace.root).expect("sources");
        assert_eq!(kept.sources, sources, "{REMEDY}");
    }

    #[test]
    fn the_same_tools_make_the_kept_object_again() {
        let workspace = Workspace::find().expect("a workspace");
        let (kept, kept_of) = read(&object(&workspace.root)).expect(REMEDY);
        match read(&workspace.last_built_object()) {
            Ok((built, built_of)) if built_of == kept_of => {
                assert!(
                    built == kept,
                    "the rebuilt object differs from the checked-in one; {REMEDY}"
                );
            }
            Ok((_, built_of)) => eprintln!("skipped: {built_of:?} differs from {kept_of:?}"),
            Err(error) => eprintln!("skipped: {error:#}; `cargo xtask build` builds it"),
        }
    }
}
