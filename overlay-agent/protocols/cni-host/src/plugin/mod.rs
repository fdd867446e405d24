//! Helpers for installing the `ovl` plugin binary and its configuration files for container
//! runtimes.

pub mod installed;
pub mod pod_files;
pub mod runtime_file;

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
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

pub fn read_if_present(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut content = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut content)?;
    Ok(Some(content))
}
