//! The root directory of an engine: Debian's packages, which nothing writes to, and what the engine has on disk.
//!
//! It has mounts of its own. A changed root alone would not do: `docker exec` leaves it.

use std::{
    fs::{self, File},
    path::Path,
};

use anyhow::{Context as _, Result};
use rustix::{
    mount::{MountFlags, UnmountFlags, mount_bind, mount_bind_recursive, mount_remount, unmount},
    process::{chdir, pivot_root},
    thread::{UnshareFlags, unshare_unsafe},
};

use super::host::{self, Host};

/// What it shares with its host. `/run` is shared both ways.
const HOST_MOUNTS: [&str; 4] = ["dev", "proc", "run", "sys"];
/// What survives a reboot, and the names of the directories where it does.
const PERSISTENT_DIRS: [(&str, &str); 2] = [("etc/docker", "settings"), ("var/lib/docker", "data")];
const TMPFS_DIRS: [&str; 10] = [
    "etc/cni/net.d",
    "etc/containers/networks",
    "opt",
    "root",
    "tmp",
    "usr/lib/netavark",
    "var/cache",
    "var/lib/cni",
    "var/lib/containers",
    "var/tmp",
];

/// The mounts, for as long as the file is open. `packages` is the directory of an engine, `disk` that of one host.
pub fn mount(host: &Host, packages: &Path, disk: &Path) -> Result<File> {
    host.enter(|| {
        // SAFETY: all threads keep one table of open files.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.context("make mounts for an engine")?;
        let root = disk.join("root");
        fs::create_dir_all(&root)?;
        mount_bind(packages, &root).with_context(|| format!("mount {}", packages.display()))?;
        mount_remount(&root, MountFlags::BIND | MountFlags::RDONLY, c"")
            .context("protect the packages of an engine")?;
        for name in HOST_MOUNTS {
            mount_bind_recursive(Path::new("/").join(name), root.join(name))
                .with_context(|| format!("mount /{name} for an engine"))?;
        }
        for (name, at) in PERSISTENT_DIRS {
            let directory = disk.join(at);
            fs::create_dir_all(&directory)?;
            mount_bind(&directory, root.join(name))
                .with_context(|| format!("mount /{name} for an engine"))?;
        }
        for name in TMPFS_DIRS {
            host::mount_fs("tmpfs", root.join(name), "mode=755")?;
        }
        chdir(&root)?;
        // The old root comes to lie above the new one, and goes.
        pivot_root(".", ".").context("change the root directory of an engine")?;
        unmount(".", UnmountFlags::DETACH).context("leave this machine's root directory")?;
        File::open("/proc/thread-self/ns/mnt").context("open the mounts of an engine")
    })
}
