//! Hosts that each have a Debian of their own, to install packages there.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result};
use rustix::{
    mount::{UnmountFlags, mount_bind, mount_bind_recursive, mount_move, unmount},
    process::{chdir, pivot_root},
};

use crate::{
    cluster::{self, Cluster},
    container_hosts::host::{self, Host},
    lab::command,
};

/// For dpkg, on a machine that has other work.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// Where a host sees the packages.
const PACKAGES_MOUNT: &str = "mnt";
/// What it shares with the machine, and what nobody keeps.
const SHARED_DIRS: [&str; 6] = ["dev", "proc", "run", "sys", "tmp", PACKAGES_MOUNT];
/// What dpkg, apt and the tools for accounts write down for themselves.
const BOOKKEEPING_PATHS: [&str; 7] = [
    "etc/.pwd.lock",
    "etc/group-",
    "etc/gshadow-",
    "var/cache",
    "var/lib/apt",
    "var/lib/dpkg",
    "var/log",
];

/// A host of a node; all that runs there ends when it is dropped, and its files are gone.
#[derive(Debug)]
pub struct DebianHost(Host);

impl DebianHost {
    /// Boots one for a node, whose agent is the installed one from then on. `root` is the directory of a fresh Debian,
    /// which stays as it is; `packages` is that of the packages.
    pub fn boot(cluster: &mut Cluster, node: u32, root: &Path, packages: &Path) -> Result<Self> {
        let netns = &cluster.lab.node(node)?.netns;
        let host = Host::new(netns.name(), &cluster::node_name(node), netns)?;
        let disk = cluster.lab.directory().join(format!("debian{node}"));
        fs::create_dir(&disk).with_context(|| format!("create {}", disk.display()))?;
        host.enter(|| change_root(&disk, root, packages))
            .context("give a host its root directory")?;
        cluster.agent_mut(node)?.set_installed(host.pid());
        Ok(Self(host))
    }

    /// Runs a program with arguments as one string; its standard output.
    pub fn run(&self, program: &str, arguments: &str) -> Result<String> {
        let mut command = self.0.command(None, program);
        command
            .args(arguments.split_whitespace())
            // Debian's tools want to be called by dpkg, also where a test runs a script of a package.
            .env("DPKG_MAINTSCRIPT_PACKAGE", "overlay")
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .env("DEBIAN_FRONTEND", "noninteractive")
            .env("LC_ALL", "C");
        command::capture(&mut command, COMMAND_TIMEOUT)
    }

    /// Runs apt with a verb and what follows it.
    pub fn apt(&self, arguments: &str) -> Result<String> {
        self.run("apt-get", &format!("-y {arguments}"))
    }

    /// The name of a package's file there.
    pub fn package_path(&self, package: &Path) -> Result<String> {
        let name = package.file_name().context("a package without a name")?;
        Ok(format!("/{PACKAGES_MOUNT}/{}", name.display()))
    }

    /// A file of the host, as this program sees it.
    pub fn path(&self, path: &str) -> PathBuf {
        self.0.path(path)
    }

    /// All its files with mode and size, those of `/etc` with what is in them.
    pub fn snapshot_files(&self) -> Result<BTreeMap<String, String>> {
        let mut files = BTreeMap::new();
        collect_files(&self.path("/"), Path::new(""), &mut files)?;
        Ok(files)
    }
}

fn collect_files(root: &Path, relative: &Path, files: &mut BTreeMap<String, String>) -> Result<()> {
    let directory = root.join(relative);
    let entries =
        fs::read_dir(&directory).with_context(|| format!("list {}", directory.display()))?;
    for entry in entries {
        let entry = entry?;
        let name = relative.join(entry.file_name());
        let mut excluded = SHARED_DIRS.iter().chain(&BOOKKEEPING_PATHS);
        if excluded.any(|known| name == Path::new(known)) {
            continue;
        }
        let metadata = entry.metadata()?;
        let mut description = format!("{:o}", metadata.permissions().mode());
        if metadata.is_dir() {
            collect_files(root, &name, files)?;
        } else if metadata.is_file() && name.starts_with("etc") {
            description += &String::from_utf8_lossy(&fs::read(entry.path())?);
        } else {
            description += &format!(" {}", metadata.len());
        }
        files.insert(format!("/{}", name.display()), description);
    }
    Ok(())
}

/// Gives the host that this thread is on a root directory that nobody else has.
fn change_root(disk: &Path, debian: &Path, packages: &Path) -> Result<()> {
    // In memory: the temporary directory may lie on a file system that cannot be written through another one.
    host::mount_fs("tmpfs", disk, "mode=755")?;
    let [root, upper, work] = ["root", "written", "work"].map(|name| disk.join(name));
    for directory in [&root, &upper, &work] {
        fs::create_dir(directory).with_context(|| format!("create {}", directory.display()))?;
    }
    let options = format!(
        "lowerdir={},upperdir={},workdir={}",
        debian.display(),
        upper.display(),
        work.display()
    );
    host::mount_fs("overlay", &root, &options)?;
    for name in ["dev", "proc", "sys"] {
        mount_bind_recursive(Path::new("/").join(name), root.join(name))
            .with_context(|| format!("mount /{name}"))?;
    }
    // It is shared: what goes with the old root would go from a copy, too.
    mount_move("/run", root.join("run")).context("move /run")?;
    // The agents of all hosts have the same directory there.
    host::mount_fs("bpf", root.join("sys/fs/bpf"), "mode=700")?;
    mount_bind(packages, root.join(PACKAGES_MOUNT))
        .with_context(|| format!("mount {}", packages.display()))?;
    chdir(&root)?;
    // The old root comes to lie above the new one, and goes.
    pivot_root(".", ".").context("change the root directory")?;
    unmount(".", UnmountFlags::DETACH).context("leave this machine's root directory")
}
