//! Helpers for installing the `ovl` plugin binary and its configuration files for container
//! runtimes.

pub mod installed;
pub mod pod_files;

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;

/// The conventional directories of CNI plugins and their configuration. The agent's pod always
/// mounts the Node's directories here.
pub const DEFAULT_BIN_DIR: &str = "/opt/cni/bin";
pub const DEFAULT_CONF_DIR: &str = "/etc/cni/net.d";

pub const PLUGIN: &str = "ovl";
pub const LOOPBACK: &str = "loopback";
/// The `00-` prefix gives this file priority, because container runtimes use the first CNI
/// configuration in name order. The `00-multus.conf` of Multus still precedes it.
pub const POD_LIST: &str = "00-ovl.conflist";

/// A text that every release of `ovl` contains if it can act as the plugin `loopback`.
const LOOPBACK_MARKER: &str = "CNI loopback plugin installed by the overlay network";
/// Maximum number of bytes that are read from a file that other software can write.
const MAX_FILE_BYTES: u64 = 64 << 20;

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
    StagedFile::write(path, content, mode)?.replace()
}

/// Returns whether `path` is a copy of `ovl` that the agent installed as the plugin `loopback`.
pub fn is_own_loopback(path: &Path) -> bool {
    let marker = LOOPBACK_MARKER.as_bytes();
    path.symlink_metadata().is_ok_and(|it| it.is_file())
        && matches!(read_if_present(path), Ok(Some(content))
            if content.windows(marker.len()).any(|it| it[0] == marker[0] && it == marker))
}

pub fn read_if_present(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut content = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut content)?;
    Ok(Some(content))
}

/// Removes a file or a link, and returns whether it existed.
pub fn remove_if_present(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}

/// Returns the temporary name under which the content for `path` is written. Container runtimes
/// ignore it, and other installers use other names.
pub fn staging_path(path: &Path) -> PathBuf {
    path.with_extension("ovl-new")
}

/// A complete file on disk that does not have its final name yet. It is deleted on drop.
struct StagedFile<'a> {
    path: &'a Path,
    staging_path: PathBuf,
}

impl<'a> StagedFile<'a> {
    fn write(path: &'a Path, content: &[u8], mode: u32) -> io::Result<Self> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let staging_path = staging_path(path);
        // After a crash in `create`, the old file is a second link to the file that is in use.
        remove_if_present(&staging_path)?;
        let mut file = File::create_new(&staging_path)?;
        let staged = Self { path, staging_path };
        file.write_all(content)?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        // After a power failure, a truncated `loopback` would be taken for the host's own.
        file.sync_all()?;
        Ok(staged)
    }

    fn replace(self) -> io::Result<()> {
        fs::rename(&self.staging_path, self.path)
    }

    /// Gives the file its final name, unless anything else has that name.
    fn create(self) -> io::Result<()> {
        match fs::hard_link(&self.staging_path, self.path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }
}

impl Drop for StagedFile<'_> {
    fn drop(&mut self) {
        let _absent = fs::remove_file(&self.staging_path);
    }
}
