//! Assembles the root directory of a simulated host, and switches to it.
//!
//! Every function here changes the mount namespace of the calling thread, so it must run inside
//! [`Host::enter`](host::Host::enter). Anywhere else, it would change the test machine's mounts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use rustix::{
    mount::{MountFlags, UnmountFlags, mount_bind, mount_bind_recursive, mount_remount, unmount},
    process::{chdir, pivot_root},
};

use crate::container_hosts::host;

/// A mount that becomes the root directory with [`Self::switch`].
#[derive(Debug)]
pub(crate) struct NewRoot(PathBuf);

impl NewRoot {
    /// Mounts a writable overlay of `system` under the directory `disk`. Changes stay in memory.
    pub(crate) fn writable(system: &Path, disk: &Path) -> Result<Self> {
        // The temporary directory's file system may not work as an overlayfs upper layer.
        host::mount_fs("tmpfs", disk, "mode=755")?;
        let [root, upper, work] = ["root", "upper", "work"].map(|name| disk.join(name));
        for directory in [&root, &upper, &work] {
            create_dir(directory)?;
        }
        let [lower, upper, work] = [system, &upper, &work].map(Path::display);
        let options = format!("lowerdir={lower},upperdir={upper},workdir={work}");
        host::mount_fs("overlay", &root, &options)?;
        Ok(Self(root))
    }

    /// Mounts `system` read-only under the directory `disk`.
    pub(crate) fn read_only(system: &Path, disk: &Path) -> Result<Self> {
        let root = disk.join("root");
        create_dir(&root)?;
        mount_bind(system, &root).with_context(|| format!("mount {}", system.display()))?;
        mount_remount(&root, MountFlags::BIND | MountFlags::RDONLY, c"")
            .with_context(|| format!("remount {} read-only", system.display()))?;
        Ok(Self(root))
    }

    /// Returns the location, before the switch, of the relative path `name` in the new root.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Binds directories of the current root, with their submounts, at the same paths in the new
    /// root.
    pub(crate) fn inherit(&self, names: &[&str]) -> Result<()> {
        names.iter().try_for_each(|name| {
            mount_bind_recursive(Path::new("/").join(name), self.path(name))
                .with_context(|| format!("mount /{name} in the new root directory"))
        })
    }

    /// Makes the new root the root directory of the mount namespace, and unmounts the old root.
    ///
    /// The unmount propagates to the peers of any shared mount under the old root. The caller must
    /// first move such a mount or make it private, if the peers are still needed.
    pub(crate) fn switch(self) -> Result<()> {
        chdir(&self.0).with_context(|| format!("enter {}", self.0.display()))?;
        // `pivot_root(".", ".")` stacks the old root on top of the new one, and the unmount then
        // removes it.
        pivot_root(".", ".").context("change the root directory")?;
        unmount(".", UnmountFlags::DETACH).context("unmount the old root directory")
    }
}

fn create_dir(directory: &Path) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))
}
