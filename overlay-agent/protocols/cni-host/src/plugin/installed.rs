//! Finds the files that the agent or `overlay cni install` wrote into the directories of container
//! runtimes. Those directories also hold other software's files.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use overlay_primitives::ownership::Owned;

use super::{
    LOOPBACK, PLUGIN, POD_LIST, read_if_present,
    runtime_file::{FileKind, RuntimeFile, find_staged},
};
use crate::pod_list::starts_with_own_entry;

/// The extensions of the files that container runtimes read as CNI configuration.
const CNI_EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];

/// The CNI configuration files in a set of directories.
#[derive(Debug, Default)]
pub struct Configurations {
    pub own: Vec<Owned<RuntimeFile>>,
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
        let own_pod_list = RuntimeFile::find_own(&pod_list, FileKind::List);
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let extension = path.extension().and_then(|it| it.to_str());
            if (path == pod_list && own_pod_list.is_some())
                || !extension.is_some_and(|it| CNI_EXTENSIONS.contains(&it))
            {
                continue;
            }
            let content = read_if_present(&path).ok().flatten().unwrap_or_default();
            if !starts_with_own_entry(&content) {
                found.foreign = Some(path);
            } else if let Some(network) = installed_network(&path) {
                let podman = podman_dir.map(|it| it.join(format!("{network}.json")));
                let podman =
                    podman.and_then(|it| RuntimeFile::find_own(&it, FileKind::PodmanNetwork));
                found.own.extend(podman);
                found
                    .own
                    .extend(RuntimeFile::find_own(&path, FileKind::List));
            }
        }
        found.own.extend(find_staged(&pod_list));
        found.own.extend(own_pod_list);
    }
    Ok(found)
}

/// Returns the network's name if `path` has the file name that `overlay cni install` gives a list.
fn installed_network(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?;
    name.strip_prefix("99-")?.strip_suffix(".conflist")
}

/// Returns the plugin and leftover temporary files.
pub fn binaries(bin_dir: &Path) -> Vec<Owned<RuntimeFile>> {
    let [plugin, loopback] = [PLUGIN, LOOPBACK].map(|name| bin_dir.join(name));
    let staged = [find_staged(&plugin), find_staged(&loopback)];
    let plugin = RuntimeFile::find_own(&plugin, FileKind::Plugin);
    staged.into_iter().flatten().chain(plugin).collect()
}

/// Returns the plugin `loopback` if the agent installed it.
pub fn own_loopback(bin_dir: &Path) -> Option<Owned<RuntimeFile>> {
    RuntimeFile::find_own(&bin_dir.join(LOOPBACK), FileKind::Loopback)
}
