//! Helpers for installing the `ovl` plugin binary and its configuration files for container
//! runtimes.

use std::{fs, io, os::unix::fs::PermissionsExt as _, path::Path};

use anyhow::Context as _;

/// Reads the plugin binary from this executable's directory (a build tree), or else from the
/// package's `lib/cni` directory.
pub fn read_binary() -> anyhow::Result<Vec<u8>> {
    let own = std::env::current_exe()?;
    let [built, packaged] = ["ovl", "../lib/cni/ovl"].map(|name| own.with_file_name(name));
    let found = fs::read(&built).or_else(|_| fs::read(packaged)).ok();
    found.with_context(|| {
        format!(
            "the `ovl` plugin was not found at {}: build it with `cargo xtask build`",
            built.display()
        )
    })
}

/// Writes a file through a rename, because a container runtime may read or execute it at any time.
/// Does nothing if the content is unchanged.
pub fn write_atomically(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    if fs::read(path).is_ok_and(|found| found == content) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let new = path.with_extension("new");
    fs::write(&new, content)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(mode))?;
    fs::rename(new, path)
}
