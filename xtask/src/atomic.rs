//! Updates files and directories atomically, so that an interrupted run leaves nothing incomplete.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

/// Creates or replaces the directory `to`. `fill` populates a temporary directory that is then
/// renamed, so an interrupted run never leaves an incomplete `to`.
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

/// Atomically writes `bytes` to the file `to` unless it already has that content, and returns
/// whether it wrote. Preserving the modification time of an unchanged file avoids cargo rebuilds.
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

/// Appends `.suffix` to a path. Unlike `Path::with_extension`, this preserves the `.1` in a name
/// such as `6.1`.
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
