//! Removing what a killed process left.

use std::{fs, path::Path};

use super::netns;
use crate::container_hosts::cgroups::{self, Hierarchy};

/// First part of every name of a lab; the process id follows.
pub(super) const NAME_PREFIX: &str = "ovlab";

/// Where the nodes' pins are.
pub(super) const PIN_ROOT: &str = "/sys/fs/bpf";

/// What the `overlay` command names the locks of pin directories by: `LOCK_DIR` and `LOCK_PREFIX`, the directory.
const LOCK_DIR: &str = "/run/overlay";
const LOCK_PREFIX: &str = "bpf-sys-fs-bpf-";

/// Removes processes, namespaces, pins, locks and files of labs whose process is gone.
pub fn remove_leftovers() {
    // What runs on hosts holds their namespaces and files.
    for hierarchy in Hierarchy::all().unwrap_or_default() {
        for name in leftovers(&hierarchy.mount_point, "") {
            cgroups::destroy(&[hierarchy.mount_point.join(name)]);
        }
    }
    for name in leftovers(Path::new("/run/netns"), "") {
        netns::remove(&name);
    }
    for directory in [Path::new(PIN_ROOT), &std::env::temp_dir()] {
        for name in leftovers(directory, "") {
            remove_pins(&directory.join(name));
        }
    }
    for name in leftovers(Path::new(LOCK_DIR), LOCK_PREFIX) {
        let _gone = fs::remove_file(Path::new(LOCK_DIR).join(name));
    }
}

/// Removes the lock of a pin directory.
pub(super) fn remove_lock(pins: &Path) {
    if let Some(name) = pins.file_name().and_then(|name| name.to_str()) {
        let _gone = fs::remove_file(Path::new(LOCK_DIR).join(format!("{LOCK_PREFIX}{name}.lock")));
    }
}

/// Removes a directory with what is in it.
pub(super) fn remove_pins(directory: &Path) {
    let _gone = fs::remove_dir_all(directory);
}

/// Names in a directory that are `prefix` and the name of a lab whose process is gone.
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

/// The process whose lab this name belongs to.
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
