//! Finds the network namespaces that a container engine has mounted in its own mount namespace.
//!
//! Docker mounts each container's namespace at `EXEC_ROOT/netns/ID`. If the daemon has private
//! mounts, as in a snap, other processes see an empty file at that path, or no directory at all.
//! The path then resolves only below `/proc/PID/root` of a process that shares the daemon's mounts.
//!
//! No process ID is stored, so the path stays valid across restarts of the agent and of the daemon.

use std::{
    fs::File,
    os::fd::AsRawFd as _,
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
};

use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, open, openat2, stat};

use super::netns::process_ids;

/// Number of hexadecimal digits in the name of a sandbox.
const ID_LEN: usize = 12;

/// The process that last had a sandbox. It is tried first, which normally avoids a scan of `/proc`.
static LAST_PROCESS: AtomicU32 = AtomicU32::new(0);

/// Returns whether `path` has the form `EXEC_ROOT/netns/ID`. The namespaces of `ip netns` are not
/// sandboxes, whatever their names.
pub fn is_sandbox(path: &Path) -> bool {
    let is_id = |name: &str| name.len() == ID_LEN && name.bytes().all(|it| it.is_ascii_hexdigit());
    let name = path.file_name().and_then(|it| it.to_str());
    name.is_some_and(is_id)
        && path.is_absolute()
        && path.parent().is_some_and(|it| it.ends_with("netns"))
        && !path.starts_with("/run/netns")
        && !path.starts_with("/var/run/netns")
}

/// Opens the sandbox `path` through another process, after it has failed to open in this one.
pub fn open_hidden(path: &Path) -> Option<File> {
    // A visible directory without the file means that the engine has no such sandbox.
    if !is_sandbox(path) || (path.parent()?.exists() && !path.exists()) {
        return None;
    }
    let own = stat("/proc/self/ns/user").ok();
    let users = own.map(|it| it.st_ino);
    let nsfs = stat("/proc/self/ns/net").ok()?.st_dev;
    let open_through = |pid: u32| {
        // In another user namespace, an unprivileged user could mount any namespace at the path.
        let theirs = stat(format!("/proc/{pid}/ns/user")).ok();
        if theirs.map(|it| it.st_ino) != users {
            return None;
        }
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let root = open(format!("/proc/{pid}/root"), flags, Mode::empty()).ok()?;
        // The process may be a container, so its links must not leave its root directory, and its
        // file is opened for reading only if it is a namespace.
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let found = openat2(&root, path, flags, Mode::empty(), resolve).ok()?;
        if fstat(&found).ok()?.st_dev != nsfs {
            return None;
        }
        let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd())).ok()?;
        LAST_PROCESS.store(pid, Ordering::Relaxed);
        Some(file)
    };
    open_through(LAST_PROCESS.load(Ordering::Relaxed))
        .or_else(|| process_ids().find_map(open_through))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandbox_is_recognized_below_any_exec_root() {
        for (path, expected) in [
            ("/run/docker/netns/0123456789ab", true),
            ("/run/snap.docker/netns/0123456789ab", true),
            ("/srv/exec/netns/0123456789ab", true),
            ("/run/netns/0123456789ab", false),
            ("/var/run/netns/0123456789ab", false),
            ("/run/user/0/netns/netns-01234", false),
            ("/run/docker/0123456789ab", false),
            ("netns/0123456789ab", false),
        ] {
            assert_eq!(is_sandbox(Path::new(path)), expected, "{path}");
        }
    }

    #[test]
    fn file_or_link_at_the_path_of_a_sandbox_is_not_opened() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("netns");
        std::fs::create_dir_all(&directory).unwrap();
        let [file, link] = ["0123456789ab", "0123456789ac"].map(|it| directory.join(it));
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink("/proc/self/ns/net", &link).unwrap();
        assert!(open_hidden(&file).is_none());
        assert!(open_hidden(&link).is_none());
    }
}
