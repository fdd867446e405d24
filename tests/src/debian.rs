//! Simulated hosts that each have their own Debian root file system, for testing package
//! installation.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result};
use rustix::mount::{mount_bind, mount_move};

use crate::{
    cluster::{self, Cluster},
    container_hosts::host::{self, Host},
    lab::command,
    new_root::NewRoot,
};

/// Time limit for a command such as dpkg, long enough for a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// The directory in the host's root at which the package files are mounted.
const PACKAGES_MOUNT: &str = "mnt";
/// Directories that are shared with the test machine or are temporary. File snapshots skip them.
const SHARED_DIRS: [&str; 6] = ["dev", "proc", "run", "sys", "tmp", PACKAGES_MOUNT];
/// Internal files of dpkg, apt and the user account tools. File snapshots skip them.
const BOOKKEEPING_PATHS: [&str; 7] = [
    "etc/.pwd.lock",
    "etc/group-",
    "etc/gshadow-",
    "var/cache",
    "var/lib/apt",
    "var/lib/dpkg",
    "var/log",
];

/// A node's simulated Debian host. Dropping it kills its processes and discards its files.
#[derive(Debug)]
pub struct DebianHost(Host);

impl DebianHost {
    /// Creates a Debian host for a node, and switches the node to the agent that is installed
    /// there. `root` holds a fresh Debian system and is not modified. `packages` holds the package
    /// files.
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

    /// Runs `program` on the host with whitespace-separated arguments, and returns its standard
    /// output.
    pub fn run(&self, program: &str, arguments: &str) -> Result<String> {
        self.capture(program, &Vec::from_iter(arguments.split_whitespace()))
    }

    /// Runs a command line with Bash in the host's `/tmp`, and returns its standard output.
    pub fn shell(&self, line: &str) -> Result<String> {
        self.capture("bash", &["-c", &format!("cd /tmp && {line}")])
    }

    fn capture(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let mut command = self.0.command(None, program);
        command
            .args(arguments)
            // Debian's helper tools require this variable, which dpkg does not set when a test runs
            // a maintainer script directly.
            .env("DPKG_MAINTSCRIPT_PACKAGE", "overlay")
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .env("DEBIAN_FRONTEND", "noninteractive")
            .env("LC_ALL", "C");
        command::capture(&mut command, COMMAND_TIMEOUT)
    }

    /// Runs `apt-get -y` with whitespace-separated arguments.
    pub fn apt(&self, arguments: &str) -> Result<String> {
        self.run("apt-get", &format!("-y {arguments}"))
    }

    /// Returns the path at which the host sees the package file `package`.
    pub fn package_path(&self, package: &Path) -> Result<String> {
        let name = package.file_name().context("a package without a name")?;
        Ok(format!("/{PACKAGES_MOUNT}/{}", name.display()))
    }

    /// Translates a path on the simulated host into a path that the test process can open.
    pub fn path(&self, path: &str) -> PathBuf {
        self.0.path(path)
    }

    /// Returns the mode and size of every file on the host, by path. Files in `/etc` have their
    /// contents in place of the size.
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

/// Switches the current thread's mount namespace to a private, writable overlay of the Debian root
/// directory.
fn change_root(disk: &Path, debian: &Path, packages: &Path) -> Result<()> {
    let root = NewRoot::writable(debian, disk)?;
    root.inherit(&["dev", "proc", "sys"])?;
    // Move `/run` instead of binding it. It is a shared mount, so unmounting the old root would
    // propagate to a bind mount.
    mount_move("/run", root.path("run")).context("move /run")?;
    // Use a private BPF file system, because the installed agents of all hosts use the same pin
    // path.
    host::mount_fs("bpf", root.path("sys/fs/bpf"), "mode=700")?;
    mount_bind(packages, root.path(PACKAGES_MOUNT))
        .with_context(|| format!("mount {}", packages.display()))?;
    root.switch()
}
