//! Builds the root file system of a Docker daemon from read-only Debian packages and writable data
//! directories.
//!
//! The daemon gets its own mount namespace. A chroot would not be enough, because `docker exec`
//! escapes it.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use anyhow::{Context as _, Result};
use rustix::{
    mount::{MountPropagationFlags, mount_bind, mount_change},
    thread::{UnshareFlags, unshare_unsafe},
};

use super::host::{self, Host};
use crate::new_root::NewRoot;

/// The directories that the Docker daemon shares with its host. Mounts under `/run` propagate in
/// both directions.
const HOST_MOUNTS: [&str; 4] = ["dev", "proc", "run", "sys"];
/// The directories that survive a reboot, each with the name of its backing directory on the host's
/// disk.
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

/// Creates the daemon's mount namespace, which exists as long as the returned file is open.
/// `packages` holds the Docker release, and `disk` holds this host's persistent data.
pub fn mount(host: &Host, packages: &Path, disk: &Path) -> Result<File> {
    host.enter(|| {
        // SAFETY: `NEWNS` does not unshare the file descriptor table, so all threads keep sharing
        // it.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.context("create a mount namespace")?;
        let root = NewRoot::read_only(packages, disk)?;
        root.inherit(&HOST_MOUNTS)?;
        for (name, at) in PERSISTENT_DIRS {
            let directory = disk.join(at);
            fs::create_dir_all(&directory)?;
            mount_bind(&directory, root.path(name))
                .with_context(|| format!("mount /{name} for dockerd"))?;
        }
        for name in TMPFS_DIRS {
            host::mount_fs("tmpfs", root.path(name), "mode=755")?;
        }
        if host::is_user_mode_linux() {
            wrap_runc(&root).context("install the wrapper for runc")?;
        }
        // The old `/run` is shared with the host. Without this step, unmounting the old root would
        // also unmount the host's `/run/netns`.
        mount_change(
            "/run",
            MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
        )
        .context("stop sharing the old /run")?;
        root.switch()?;
        File::open("/proc/thread-self/ns/mnt").context("open the mount namespace")
    })
}

/// Copies runc to `/opt`, and replaces it with [`host::RUNC_WITHOUT_IPC`].
fn wrap_runc(root: &NewRoot) -> Result<()> {
    let (real, wrapper) = (root.path("opt/runc"), root.path("opt/runc-wrapper"));
    let installed = root.path("usr/sbin/runc");
    // A bind mount would not do, because runc executes itself through an overlay of its directory.
    fs::copy(&installed, &real)?;
    fs::write(&wrapper, host::RUNC_WITHOUT_IPC)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    Ok(mount_bind(&wrapper, &installed)?)
}
