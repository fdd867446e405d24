//! Finds the files that the agent or `overlay cni install` wrote into the directories of container
//! runtimes. Those directories also hold other software's files.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::{LOOPBACK, PLUGIN, POD_LIST, is_own_loopback, read_if_present, staging_path};
use crate::pod_list::starts_with_own_entry;

/// The extensions of the files that container runtimes read as CNI configuration.
const CNI_EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];

/// The CNI configuration files in a set of directories.
#[derive(Debug, Default)]
pub struct Configurations {
    /// The overlay's files. The list may include files that do not exist.
    pub own: Vec<PathBuf>,
    /// A file that configures another network plugin.
    pub foreign: Option<PathBuf>,
}

/// `podman_dir` is the directory of Podman's networks, if it exists.
pub fn configurations(
    conf_dirs: &[PathBuf],
    podman_dir: Option<&Path>,
) -> io::Result<Configurations> {
    let mut found = Configurations::default();
    for directory in conf_dirs {
        let pod_list = directory.join(POD_LIST);
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let extension = path.extension().and_then(|it| it.to_str());
            if path == pod_list || !extension.is_some_and(|it| CNI_EXTENSIONS.contains(&it)) {
                continue;
            }
            let content = read_if_present(&path).ok().flatten().unwrap_or_default();
            if !starts_with_own_entry(&content) {
                found.foreign = Some(path);
            } else if let Some(network) = installed_network(&path) {
                let podman = podman_dir.map(|it| it.join(format!("{network}.json")));
                found
                    .own
                    .extend(podman.filter(|it| is_own_podman_network(it)));
                found.own.push(path);
            }
        }
        found.own.extend([staging_path(&pod_list), pod_list]);
    }
    Ok(found)
}

/// Returns the network's name if `path` has the file name that `overlay cni install` gives a list.
fn installed_network(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?;
    name.strip_prefix("99-")?.strip_suffix(".conflist")
}

fn is_own_podman_network(path: &Path) -> bool {
    let content = read_if_present(path).ok().flatten().unwrap_or_default();
    serde_json::from_slice::<Value>(&content).is_ok_and(|network| network["driver"] == PLUGIN)
}

/// Returns the paths of the plugin and of leftover temporary files, which may not exist.
pub fn binaries(bin_dir: &Path) -> [PathBuf; 3] {
    let [plugin, loopback] = [PLUGIN, LOOPBACK].map(|name| bin_dir.join(name));
    [staging_path(&plugin), staging_path(&loopback), plugin]
}

/// Returns the path of the plugin `loopback` if the agent installed it.
pub fn own_loopback(bin_dir: &Path) -> Option<PathBuf> {
    Some(bin_dir.join(LOOPBACK)).filter(|path| is_own_loopback(path))
}
