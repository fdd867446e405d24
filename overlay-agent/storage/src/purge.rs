//! Deletes the agent's files from its state and run directories.
//!
//! Only known names are deleted, because a mistyped option could select any directory.

use std::{fs, io, path::Path};

use super::{StateError, atomic_file};

/// The directory with the node's identity and keys, and its name during the deletion.
const MEMBERSHIP: &str = "cluster";
const DELETED_MEMBERSHIP: &str = "cluster.deleted";
/// The entries by which that directory is recognized, because other software also uses its name.
const MEMBERSHIP_MARKERS: [&str; 6] = [
    "copies",
    "generation",
    "manager",
    "node.crt",
    "node.key",
    "node.new",
];

const STATE_ENTRIES: &[&str] = &[
    DELETED_MEMBERSHIP,
    "dns-names.json",
    "engine-endpoints.json",
    "engine-images.json",
    "engine-networks.json",
    "filtered-subnets.json",
    "provisional-address",
    "service-subnets.json",
    "shared-ports",
    "unreachable-routes",
    "used-keys",
    "used-keys-of-epochs",
    "used-keys-of-epochs-before",
];

// `pod-endpoints.json` is kept. A new installation needs it to report the pods that lost their
// interfaces.
const RUN_ENTRIES: &[&str] = &[
    "bpf-sys-fs-bpf-overlay.lock",
    "capture.lock",
    "desired.json",
    "docker/swarm.sock",
    "docker/swarm.sock.lock",
    "endpoints.json",
    "gateway-table.json",
    "gone",
    "interfaces",
    "kubernetes/manager-token",
    "no-network-policies",
    "policies.json",
    "readiness.json",
    "readiness.sock",
    "sysctls.json",
    "unreachable-routes",
];

pub fn purge_state(state_dir: &Path) -> Result<(), StateError> {
    // The identity disappears first and atomically. An agent that found it without the record of
    // used keys could install a key a second time.
    let membership = state_dir.join(MEMBERSHIP);
    if MEMBERSHIP_MARKERS
        .iter()
        .any(|name| membership.join(name).exists())
    {
        let deleted = state_dir.join(DELETED_MEMBERSHIP);
        remove(&deleted)?;
        fs::rename(&membership, &deleted).map_err(StateError::io("rename", &membership))?;
        atomic_file::sync_parent_dir(&deleted)?;
    } else {
        let _absent_or_not_empty = fs::remove_dir(&membership);
    }
    remove_entries(state_dir, STATE_ENTRIES)
}

pub fn purge_run(run_dir: &Path) -> Result<(), StateError> {
    remove_entries(run_dir, RUN_ENTRIES)
}

fn remove_entries(directory: &Path, names: &[&str]) -> Result<(), StateError> {
    for name in names {
        let path = directory.join(name);
        // An agent that was killed during a write leaves this temporary file.
        remove(&path.with_extension("new"))?;
        remove(&path)?;
        if let Some(subdirectory) = path.parent().filter(|it| *it != directory) {
            let _absent_or_not_empty = fs::remove_dir(subdirectory);
        }
    }
    Ok(())
}

/// Removes a file, or a directory with its contents.
fn remove(path: &Path) -> Result<(), StateError> {
    let removed = path.symlink_metadata().and_then(|it| match it.is_dir() {
        true => fs::remove_dir_all(path),
        false => fs::remove_file(path),
    });
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(StateError::io("remove", path)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_directory_of_other_software_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let membership = directory.path().join(MEMBERSHIP);
        for (name, is_kept) in [("cluster.conf", true), ("node.key", false)] {
            atomic_file::replace(&membership.join(name), b"").unwrap();
            purge_state(directory.path()).unwrap();
            assert_eq!(membership.exists(), is_kept, "{name}");
        }
    }
}
