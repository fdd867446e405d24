//! Finds the network namespaces that a container engine has mounted in its own mount namespace.
//!
//! Docker mounts each container's namespace at `EXEC_ROOT/netns/ID`. If the daemon has private
//! mounts, as in a snap, other processes see an empty file at that path, or no directory at all.
//! The path then resolves only below `/proc/PID/root` of a process that shares the daemon's mounts.
//!
//! No process ID is stored, so the path stays valid across restarts of the agent and of the daemon.

use std::{
    ffi::OsStr,
    fs::File,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Component, Path},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags, fstat, open, openat, readlinkat, stat, statat},
    io::Errno,
};

use super::netns::process_ids;

/// Number of hexadecimal digits in the name of a sandbox.
const ID_LEN: usize = 12;
/// Maximum number of symbolic links in the path of a sandbox.
const MAX_LINKS: u32 = 8;
/// Minimum interval between scans for a sandbox that [`LAST_PROCESS`] lacks. These scans are needed
/// because that process can outlive its daemon and keep the old mounts.
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// The process that last had a sandbox. It is tried first, which normally avoids a scan of `/proc`.
static LAST_PROCESS: AtomicU32 = AtomicU32::new(0);
/// When `/proc` was last scanned.
static LAST_SCAN: Mutex<Option<Instant>> = Mutex::new(None);

/// The result of looking for a sandbox below the root directory of a process.
#[derive(Debug)]
enum Lookup {
    Namespace(File),
    /// The directory exists, but the engine has not created the sandbox or has removed it.
    Absent,
    /// The process does not share the engine's mounts.
    Unrelated,
}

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

/// Opens the sandbox `path` through the mounts of another process, because the agent cannot open
/// the path directly.
pub fn open_hidden(path: &Path) -> Option<File> {
    // A visible directory without the file means that the engine has no such sandbox.
    if !is_sandbox(path) || (path.parent()?.exists() && !path.exists()) {
        return None;
    }
    let users = stat("/proc/self/ns/user").ok().map(|it| it.st_ino);
    let nsfs = stat("/proc/self/ns/net").ok()?.st_dev;
    let look_through = |pid: u32| {
        let root = open_root(pid, users);
        root.map_or(Lookup::Unrelated, |root| look_up(root, path, nsfs))
    };
    let remembered = look_through(LAST_PROCESS.load(Ordering::Relaxed));
    if let Lookup::Namespace(file) = remembered {
        return Some(file);
    }
    {
        let mut last_scan = LAST_SCAN.lock().unwrap_or_else(PoisonError::into_inner);
        if !needs_scan(&remembered, last_scan.map(|it| it.elapsed())) {
            return None;
        }
        *last_scan = Some(Instant::now());
    }
    process_ids().find_map(|pid| {
        let Lookup::Namespace(file) = look_through(pid) else {
            return None;
        };
        LAST_PROCESS.store(pid, Ordering::Relaxed);
        Some(file)
    })
}

fn needs_scan(remembered: &Lookup, since_scan: Option<Duration>) -> bool {
    !matches!(remembered, Lookup::Absent) || since_scan.is_none_or(|it| it >= RESCAN_INTERVAL)
}

/// Opens the root directory of a process if its user namespace has the inode `users`. In another
/// user namespace, an unprivileged user could mount any namespace at the path of a sandbox.
fn open_root(pid: u32, users: Option<u64>) -> Option<OwnedFd> {
    // The descriptor keeps referring to this process if its ID is reused.
    let process = open(format!("/proc/{pid}"), PATH_ONLY, Mode::empty()).ok()?;
    let is_trusted = || {
        let theirs = statat(&process, "ns/user", AtFlags::empty()).ok();
        theirs.map(|it| it.st_ino) == users
    };
    if !is_trusted() {
        return None;
    }
    let root = openat(&process, "root", PATH_ONLY, Mode::empty()).ok()?;
    // The process may have entered another user namespace since the first check. It cannot return.
    is_trusted().then_some(root)
}

/// Looks for the sandbox `path` below `root`. `nsfs` is the device of all namespace files.
fn look_up(root: OwnedFd, path: &Path, nsfs: u64) -> Lookup {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Lookup::Unrelated;
    };
    let (mut opened, mut links_left) = (vec![root], MAX_LINKS);
    if walk(&mut opened, parent, &mut links_left).is_err() {
        return Lookup::Unrelated;
    }
    match open_entry(&opened, name) {
        // The process may be a container, so its file is opened for reading only if it is a namespace.
        Ok(found) if fstat(&found).is_ok_and(|it| it.st_dev == nsfs) => {
            let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()));
            file.map_or(Lookup::Unrelated, Lookup::Namespace)
        }
        Err(Errno::NOENT) => Lookup::Absent,
        _ => Lookup::Unrelated,
    }
}

/// Follows `path` from the last directory in `opened`, and appends the directories that it enters.
/// Neither a link nor `..` leaves the first directory, which is the root.
///
/// `openat2` does the same, but `RestrictSUIDSGID=` in the systemd unit rejects that system call.
fn walk(opened: &mut Vec<OwnedFd>, path: &Path, links_left: &mut u32) -> Result<(), Errno> {
    for component in path.components() {
        match component {
            Component::RootDir => opened.truncate(1),
            Component::ParentDir if opened.len() > 1 => drop(opened.pop()),
            Component::Normal(name) => {
                let entry = open_entry(opened, name)?;
                if FileType::from_raw_mode(fstat(&entry)?.st_mode) == FileType::Symlink {
                    *links_left = links_left.checked_sub(1).ok_or(Errno::LOOP)?;
                    let target = readlinkat(&entry, "", Vec::new())?;
                    let target = Path::new(OsStr::from_bytes(target.as_bytes()));
                    walk(opened, target, links_left)?;
                } else {
                    opened.push(entry);
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Opens `name` in the last directory of `opened`. If it is a link, opens the link itself.
fn open_entry(opened: &[OwnedFd], name: &OsStr) -> Result<OwnedFd, Errno> {
    let directory = opened.last().ok_or(Errno::BADF)?;
    openat(directory, name, PATH_ONLY | OFlags::NOFOLLOW, Mode::empty())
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

    #[test]
    fn sandbox_path_is_resolved_within_the_root_of_the_process() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        std::fs::create_dir_all(at("run/netns")).unwrap();
        std::fs::write(at("run/netns/a"), "").unwrap();
        for (link, target) in [
            ("absolute", "/run"),
            ("relative", "../../run"),
            ("outside", "/proc/self"),
            ("loop", "loop"),
        ] {
            std::os::unix::fs::symlink(target, at(link)).unwrap();
        }
        // The test passes the device of a regular file as the device of the namespace files.
        let device = stat(at("run/netns/a")).unwrap().st_dev;
        let find = |path: &str| {
            let root = open(root.path(), PATH_ONLY, Mode::empty()).unwrap();
            look_up(root, Path::new(path), device)
        };
        for path in ["/run/netns/a", "/absolute/netns/a", "/relative/netns/a"] {
            assert!(matches!(find(path), Lookup::Namespace(_)), "{path}");
        }
        assert!(matches!(find("/run/netns/b"), Lookup::Absent));
        for path in ["/outside/ns/net", "/loop/netns/a", "/srv/netns/a"] {
            assert!(matches!(find(path), Lookup::Unrelated), "{path}");
        }
    }

    #[test]
    fn root_of_a_process_in_another_user_namespace_is_not_opened() {
        let users = stat("/proc/self/ns/user").ok().map(|it| it.st_ino);
        let pid = std::fs::read_link("/proc/self").unwrap();
        let pid = pid.to_str().unwrap().parse().unwrap();
        assert!(open_root(pid, users).is_some());
        assert!(open_root(pid, Some(0)).is_none());
    }

    #[test]
    fn polling_for_an_absent_sandbox_does_not_repeat_the_scan() {
        assert!(!needs_scan(&Lookup::Absent, Some(Duration::ZERO)));
        assert!(needs_scan(&Lookup::Absent, Some(RESCAN_INTERVAL)));
        assert!(needs_scan(&Lookup::Unrelated, Some(Duration::ZERO)));
    }

    /// The systemd unit makes `openat2` fail with `ENOSYS`.
    #[test]
    fn sandbox_lookup_does_not_call_openat2() {
        let source = include_str!("netns_sandbox.rs");
        let (product, _) = source.split_once("#[cfg(test)]").unwrap();
        let mut code = product.lines().filter(|it| !it.trim().starts_with("//"));
        assert_eq!(code.find(|it| it.contains("openat2")), None);
    }
}
