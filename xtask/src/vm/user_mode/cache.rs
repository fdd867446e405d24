//! Manages the user-mode kernels in the shared cache. A kernel is either unpacked from a
//! [`PrebuiltDir`] or built from its [`Recipe`].

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result, bail};

use super::build;
use super::layout::ORIGIN_FILE;
use super::prebuilt::{PREBUILT_DIR_ENV, PrebuiltDir, PrebuiltError};
use super::recipe::Recipe;
use crate::vm::Kernel;
use crate::workspace::Workspace;
use crate::{mirror, tools, ui};

/// Whether [`ensure`] can return `kernel` without building it.
pub fn is_available(workspace: &Workspace, kernel: Kernel) -> Result<bool> {
    let recipe = Recipe::read(&workspace.root, kernel)?;
    let cached = workspace.store.get(&store_kind(kernel), &[&recipe.digest]);
    Ok(cached.is_some() || find_prebuilt(kernel, &recipe)?.is_some())
}

/// Returns the directory of prebuilt kernels, if one is configured and contains `kernel`. Warns
/// once per kernel if the directory lacks a matching build.
fn find_prebuilt(kernel: Kernel, recipe: &Recipe) -> Result<Option<PrebuiltDir>> {
    static WARNED: Mutex<BTreeSet<Kernel>> = Mutex::new(BTreeSet::new());
    let Some(prebuilt) = PrebuiltDir::from_environment()? else {
        return Ok(None);
    };
    let reason = match prebuilt.check(kernel, recipe) {
        Ok(()) => return Ok(Some(prebuilt)),
        Err(PrebuiltError::Missing) => "does not contain it",
        Err(PrebuiltError::RecipeMismatch) => "contains a build from a different recipe",
    };
    if WARNED
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .insert(kernel)
    {
        ui::warn(format_args!(
            "no prebuilt Linux {kernel}: {PREBUILT_DIR_ENV} ({}) {reason}. `cargo xtask kernel --out DIR` updates such a directory",
            prebuilt.0.display()
        ));
    }
    Ok(None)
}

/// Returns the cache entry of `kernel`. Builds the kernel if it is neither cached nor prebuilt.
pub fn ensure(workspace: &Workspace, kernel: Kernel) -> Result<PathBuf> {
    if !cfg!(target_arch = "x86_64") {
        bail!(
            "user-mode Linux runs only on x86_64, and this machine is {}",
            std::env::consts::ARCH
        );
    }
    let recipe = Recipe::read(&workspace.root, kernel)?;
    let fill = |entry: &Path| match find_prebuilt(kernel, &recipe)? {
        Some(prebuilt) => {
            tools::ensure(workspace, tools::USER_MODE_TOOLS)?;
            prebuilt.unpack(kernel, entry)
        }
        None => compile(workspace, kernel, &recipe, entry),
    };
    workspace
        .store
        .get_or_create(&store_kind(kernel), &[&recipe.digest], fill)
}

/// Like [`ensure`], but rebuilds the kernel if Debian has published a newer source package.
pub fn update(workspace: &Workspace, kernel: Kernel) -> Result<PathBuf> {
    let was_available = is_available(workspace, kernel)?;
    let entry = ensure(workspace, kernel)?;
    if !was_available {
        return Ok(entry);
    }
    let newest = mirror::newest_version(kernel.suites(), "linux-source", &workspace.cache_dir())?;
    let recipe = Recipe::read(&workspace.root, kernel)?;
    if fs::read_to_string(entry.join(ORIGIN_FILE)).is_ok_and(|it| it == recipe.origin(&newest)) {
        return Ok(entry);
    }
    ui::note(format_args!("Debian has a newer kernel: {newest}"));
    let fill = |entry: &Path| compile(workspace, kernel, &recipe, entry);
    workspace
        .store
        .replace(&store_kind(kernel), &[&recipe.digest], fill)
}

fn compile(workspace: &Workspace, kernel: Kernel, recipe: &Recipe, entry: &Path) -> Result<()> {
    let source = build::compile(workspace, kernel, recipe, entry)?;
    let origin = entry.join(ORIGIN_FILE);
    fs::write(&origin, recipe.origin(&source))
        .with_context(|| format!("cannot write {}", origin.display()))
}

fn store_kind(kernel: Kernel) -> String {
    format!("user-mode-linux-{kernel}")
}
