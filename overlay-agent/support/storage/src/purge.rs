//! Deletes the agent's files from its state and run directories.
//!
//! An option can select any directory, so a known name is not enough to delete an entry.

use std::{
    ffi::OsStr,
    fs::{self, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use overlay_dataplane::endpoint_name::ENDPOINT_PREFIX;
use overlay_primitives::ownership::{Owned, Ownership};
use rustix::process::geteuid;

use super::{StateError, atomic_file, interfaces::WITHHELD_ROUTES, membership::MembershipFiles};

/// The directory with the node's identity and keys, and its name during the deletion.
const MEMBERSHIP: &str = "cluster";
const DELETED_MEMBERSHIP: &str = "cluster.deleted";
/// The entries by which that directory is recognized if it has no valid key.
const MEMBERSHIP_MARKERS: [&str; 4] = ["copies", "generation", "manager/data.key", "node.new"];
/// The directory in which the CNI plugin saves its calls while the agent is down.
const SPOOL: &str = "gone";
/// The directory of the [interface records](super::interfaces).
const INTERFACE_RECORDS: &str = "interfaces";

// The package's `postrm` repeats both lists and the checks, because it runs after the programs are gone.
const STATE_ENTRIES: &[&str] = &[
    DELETED_MEMBERSHIP,
    "dns-names.json",
    "engine-endpoints.json",
    "engine-images.json",
    "engine-networks.json",
    "exit-routing.json",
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
    SPOOL,
    INTERFACE_RECORDS,
    "kubernetes/manager-token",
    "no-network-policies",
    "policies.json",
    "readiness.json",
    "readiness.sock",
    "subnet-filter.json",
    "sysctls.json",
    "unreachable-routes",
];

/// An existing file or directory with one of the agent's names.
struct Entry {
    path: PathBuf,
    metadata: Metadata,
}

impl Ownership for Entry {
    /// The state or run directory.
    type Evidence<'a> = &'a Path;

    fn is_ours(&self, directory: &Path) -> bool {
        let metadata = &self.metadata;
        // The agent creates every entry for its own user only.
        let is_private = metadata.uid() == geteuid().as_raw() && metadata.mode() & 0o077 == 0;
        match self.path.file_name().and_then(|it| it.to_str()) {
            Some(MEMBERSHIP) => {
                let has_marker = MEMBERSHIP_MARKERS
                    .iter()
                    .any(|it| self.path.join(it).exists());
                matches!(MembershipFiles::new(directory).key(), Ok(Some(_)))
                    || (is_private && has_marker)
            }
            // Only `purge_state` gives a directory this name, after it has checked the directory.
            Some(DELETED_MEMBERSHIP) => metadata.is_dir() || metadata.is_symlink(),
            Some(SPOOL) => has_only(&self.path, is_spooled_call),
            Some(INTERFACE_RECORDS) => has_only(&self.path, |it| {
                it.starts_with(ENDPOINT_PREFIX) || it == WITHHELD_ROUTES
            }),
            _ => is_private && !metadata.is_dir(),
        }
    }
}

/// Whether `is_own` accepts the name of every entry in `directory`, without its extension.
fn has_only(directory: &Path, is_own: fn(&str) -> bool) -> bool {
    let is_own = |path: PathBuf| path.file_stem().and_then(OsStr::to_str).is_some_and(is_own);
    fs::read_dir(directory)
        .is_ok_and(|mut entries| entries.all(|it| it.is_ok_and(|it| is_own(it.path()))))
}

/// Whether `name` has the form `NANOSECONDS-PID`, as the CNI plugin names a call.
fn is_spooled_call(name: &str) -> bool {
    let numbers = name.split_once('-');
    numbers.is_some_and(|(time, pid)| time.parse::<u128>().is_ok() && pid.parse::<u32>().is_ok())
}

fn find_own(directory: &Path, path: PathBuf) -> Result<Option<Owned<Entry>>, StateError> {
    match path.symlink_metadata() {
        Ok(metadata) => Ok(Owned::check(Entry { path, metadata }, directory).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StateError::io("read the metadata of", &path)(error)),
    }
}

pub fn purge_state(state_dir: &Path) -> Result<(), StateError> {
    // The identity disappears first and atomically. An agent that found it without the record of
    // used keys could install a key a second time.
    if let Some(membership) = find_own(state_dir, state_dir.join(MEMBERSHIP))? {
        remove_entries(state_dir, &[DELETED_MEMBERSHIP])?;
        let (path, deleted) = (&membership.path, state_dir.join(DELETED_MEMBERSHIP));
        fs::rename(path, &deleted).map_err(StateError::io("rename", path))?;
        atomic_file::sync_parent_dir(&deleted)?;
    } else {
        let _absent_or_not_empty = fs::remove_dir(state_dir.join(MEMBERSHIP));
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
        let temporary = path.with_extension("new");
        for path in [temporary, path.clone()] {
            find_own(directory, path)?.iter().try_for_each(remove)?;
        }
        if let Some(subdirectory) = path.parent().filter(|it| *it != directory) {
            let _absent_or_not_empty = fs::remove_dir(subdirectory);
        }
    }
    Ok(())
}

/// Removes a file, or a directory with its contents.
fn remove(entry: &Owned<Entry>) -> Result<(), StateError> {
    let path = &entry.path;
    let removed = match entry.metadata.is_dir() {
        true => fs::remove_dir_all(path),
        false => fs::remove_file(path),
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(StateError::io("remove", path)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use overlay_cluster::identity::node_key::NodeKey;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn entries_of_other_software_with_the_agents_names_are_kept() {
        for (name, mode, is_kept) in [
            ("cluster/cluster.conf", 0o600, true),
            ("cluster/node.key", 0o600, true),
            ("cluster/manager/config", 0o600, true),
            ("cluster/generation", 0o600, false),
            ("policies.json", 0o644, true),
            ("policies.json", 0o600, false),
            ("policies.new", 0o644, true),
            ("shared-ports/80", 0o600, true),
            ("interfaces/eth0.json", 0o600, true),
            ("interfaces/ovle0123456789.json", 0o600, false),
            ("interfaces/withheld-routes", 0o600, false),
            ("gone/letter", 0o600, true),
            ("gone/1799000000-42.json", 0o644, false),
        ] {
            for (purge, purge_name) in [(purge_both as fn(&Path), "agent"), (run_postrm, "postrm")]
            {
                let directory = tempfile::tempdir().unwrap();
                let directory = directory.path().join("overlay");
                let path = directory.join(name);
                atomic_file::replace(&path, b"text").unwrap();
                fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
                purge(&directory);
                assert_eq!(path.exists(), is_kept, "{purge_name}: {name} {mode:o}");
            }
        }
    }

    #[test]
    fn key_of_an_unfinished_join_is_removed() {
        for purge in [purge_both, run_postrm] {
            let directory = tempfile::tempdir().unwrap();
            let directory = directory.path().join("overlay");
            let key = NodeKey::generate(&mut StdRng::seed_from_u64(1));
            MembershipFiles::new(&directory).save_key(&key).unwrap();
            purge(&directory);
            assert!(!directory.join(MEMBERSHIP).exists());
        }
    }

    fn purge_both(directory: &Path) {
        purge_state(directory).unwrap();
        purge_run(directory).unwrap();
    }

    fn read_postrm() -> String {
        let directory = std::env::var("CARGO_MANIFEST_DIR").unwrap();
        fs::read_to_string(format!("{directory}/../../packaging/debian/postrm")).unwrap()
    }

    /// Runs the package's script with `directory` as both its state and its run directory.
    fn run_postrm(directory: &Path) {
        let script = read_postrm().replace("/var/lib/", "./");
        let script = script.replace("/run/", "./");
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &script, "postrm", "purge"]);
        let status = shell.current_dir(directory.parent().unwrap()).status();
        assert!(status.unwrap().success());
    }

    #[test]
    fn package_removes_the_same_entries() {
        let script = read_postrm();
        for name in STATE_ENTRIES.iter().chain(RUN_ENTRIES) {
            assert!(script.split_whitespace().any(|it| it == *name), "{name}");
        }
    }
}
