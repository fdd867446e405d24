//! Removes the resources that labs of killed test processes have left behind.

use std::{fs, path::Path};

use super::netns;
use crate::cgroups::{self, Hierarchy};

/// Prefix of the names of all lab resources. The ID of the owning process follows it.
pub(super) const NAME_PREFIX: &str = "ovlab";

/// The directory that contains the nodes' BPF pin directories.
pub(super) const PIN_ROOT: &str = "/sys/fs/bpf";

/// The directory in which the `overlay` command creates a lock file for each pin directory. The
/// file name is [`LOCK_PREFIX`] followed by the pin directory's name.
const LOCK_DIR: &str = "/run/overlay";
const LOCK_PREFIX: &str = "bpf-sys-fs-bpf-";

/// Removes the processes, namespaces, pins, locks and files of labs whose owning process has
/// exited.
pub fn remove_leftovers() {
    // Kill the processes of simulated hosts first, because they keep namespaces and files in use.
    for hierarchy in Hierarchy::all().unwrap_or_default() {
        for name in leftovers(&hierarchy.mount_point, "") {
            cgroups::destroy(&[hierarchy.mount_point.join(name)]);
        }
    }
    for name in leftovers(Path::new(netns::DIRECTORY), "") {
        netns::remove(&name);
    }
    for directory in [Path::new(PIN_ROOT), &std::env::temp_dir()] {
        for name in leftovers(directory, "") {
            remove_directory(&directory.join(name));
        }
    }
    for name in leftovers(Path::new(LOCK_DIR), LOCK_PREFIX) {
        let _gone = fs::remove_file(Path::new(LOCK_DIR).join(name));
    }
}

/// Removes the lock file of a pin directory.
pub(super) fn remove_lock(pins: &Path) {
    if let Some(name) = pins.file_name().and_then(|name| name.to_str()) {
        let _gone = fs::remove_file(Path::new(LOCK_DIR).join(format!("{LOCK_PREFIX}{name}.lock")));
    }
}

/// Removes a directory recursively, ignoring errors.
pub(super) fn remove_directory(directory: &Path) {
    let _gone = fs::remove_dir_all(directory);
}

/// Lists the entries of `directory` whose name is `prefix` followed by the name of a lab whose
/// process has exited.
fn leftovers(directory: &Path, prefix: &str) -> Vec<String> {
    let Ok(entries) = fs::read_dir(directory) else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|name| {
            name.strip_prefix(prefix)
                .and_then(owner_pid)
                .is_some_and(|pid| !Path::new("/proc").join(pid).exists())
        })
        .collect()
}

/// Extracts the ID of the owning process from the name of a lab resource.
fn owner_pid(name: &str) -> Option<&str> {
    let (pid, _) = name.strip_prefix(NAME_PREFIX)?.split_once('-')?;
    (!pid.is_empty() && pid.bytes().all(|byte| byte.is_ascii_digit())).then_some(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_pid_is_parsed_only_from_lab_names() {
        assert_eq!(owner_pid("ovlab12-0-a"), Some("12"));
        for other in ["overlay", "ovlab-0", "ovlabx-0", "ovlab12", "my-ovlab12-0"] {
            assert_eq!(owner_pid(other), None, "{other}");
        }
    }
}
