//! The files by which runtimes find the plugin `ovl`.

use std::{fs, io, os::unix::fs::PermissionsExt as _, path::Path};

use anyhow::Context as _;

/// The plugin of this release: beside this program where it was built, else where the package has it.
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

/// Runtimes read and run these files at any time.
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
