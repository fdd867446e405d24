//! Checks the privileges of the user who runs xtask.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use rustix::thread::{CapabilitySet, capabilities};

use crate::workspace::Workspace;
use crate::{command, ui};

/// Whether the effective user is root, as required to install packages.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Whether this process has all of `needed` in its own user namespace.
pub fn has_capabilities(needed: CapabilitySet) -> bool {
    capabilities(None).is_ok_and(|it| it.effective.contains(needed))
}

/// Returns the advice for getting the privileges that clusters on the running kernel need.
pub fn privilege_remedy() -> &'static str {
    match is_root() {
        true => "run the command on the host, or in a container with `--privileged`",
        false => "put `sudo -E env PATH=\"$PATH\"` before the command",
    }
}

/// Prints the command that returns root's new files to the owner of the clone. Without it, cargo
/// later fails for that user with a bare "Permission denied".
pub fn note_foreign_clone(workspace: &Workspace) {
    let Ok(clone) = workspace.root.metadata() else {
        return;
    };
    if !is_root() || clone.uid() == 0 {
        return;
    }
    // With `sudo -E`, the caches are in the user's home directory too.
    let is_foreign = |path: &PathBuf| path.metadata().is_ok_and(|it| it.uid() != 0);
    let home = std::env::home_dir().filter(is_foreign);
    let cargo_home = match std::env::var_os("CARGO_HOME").filter(|it| !it.is_empty()) {
        Some(path) => Some(PathBuf::from(path)).filter(is_foreign),
        None => home.as_ref().map(|it| it.join(".cargo")),
    };
    let store = home.map(|_| workspace.store.root().to_owned());
    let dirs = std::iter::once(workspace.target.clone())
        .chain(cargo_home)
        .chain(store);
    let dirs = Vec::from_iter(dirs.map(|it| command::quote(&it.to_string_lossy())));
    ui::note(format_args!(
        "root will own the new files; to build as the clone's owner again, run:\n      \
         sudo chown -R {}:{} {}",
        clone.uid(),
        clone.gid(),
        dirs.join(" ")
    ));
}
