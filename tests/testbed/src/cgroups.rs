//! The cgroups of one simulated host. They contain all of the host's processes, so that these can
//! be killed together.

use std::{
    fs::{self, File},
    io,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};

/// The cgroup file that lists the group's processes. Writing a PID to it moves that process into
/// the group.
const PROCS_FILE: &str = "cgroup.procs";
/// Name of the child group that holds a host's processes under cgroup v2. A v2 group cannot have
/// both processes and child groups with controllers.
const LEAF_GROUP: &str = "host";

/// A cgroup hierarchy mounted on the test machine: either cgroup v2, or a set of cgroup v1
/// controllers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hierarchy {
    pub mount_point: PathBuf,
    /// The file system type, `cgroup` or `cgroup2`.
    pub fs_type: String,
    /// The mount options that select this hierarchy's controllers.
    pub options: String,
}

impl Hierarchy {
    /// Returns all mounted hierarchies.
    pub fn all() -> Result<Vec<Self>> {
        let mounts = fs::read_to_string("/proc/self/mounts").context("read the mounts")?;
        Ok(Self::parse(&mounts))
    }

    fn parse(mounts: &str) -> Vec<Self> {
        let line = |line: &str| {
            let mut fields = line.split(' ').skip(1);
            let (at, kind, options) = (fields.next()?, fields.next()?, fields.next()?);
            let is_controller = |option: &&str| {
                let names = [
                    "rw", "ro", "relatime", "nosuid", "nodev", "noexec", "seclabel",
                ];
                !names.contains(option)
            };
            let options = match kind {
                "cgroup" => options.split(',').filter(is_controller).collect(),
                "cgroup2" => Vec::new(),
                _ => return None,
            };
            Some(Self {
                mount_point: at.into(),
                fs_type: kind.to_owned(),
                options: options.join(","),
            })
        };
        mounts.lines().filter_map(line).collect()
    }

    fn is_v2(&self) -> bool {
        self.fs_type == "cgroup2"
    }
}

/// One cgroup in each hierarchy. Dropping this kills all processes in the groups and removes the
/// groups.
#[derive(Debug)]
pub struct Cgroups {
    groups: Vec<PathBuf>,
    /// The groups that hold the processes: the group itself under cgroup v1, and its [`LEAF_GROUP`]
    /// under v2.
    leaves: Vec<PathBuf>,
}

impl Cgroups {
    pub fn new(name: &str) -> Result<Self> {
        let mut cgroups = Self {
            groups: Vec::new(),
            leaves: Vec::new(),
        };
        for hierarchy in Hierarchy::all()? {
            let group = hierarchy.mount_point.join(name);
            cgroups.groups.push(group.clone());
            let members = match hierarchy.is_v2() {
                true => group.join(LEAF_GROUP),
                false => group.clone(),
            };
            fs::create_dir_all(&members)
                .with_context(|| format!("create {}", members.display()))?;
            // A v1 cpuset group accepts no processes until it has CPUs and memory nodes.
            for name in ["cpuset.cpus", "cpuset.mems"] {
                let (from, to) = (hierarchy.mount_point.join(name), group.join(name));
                if !hierarchy.is_v2() && from.exists() && to.exists() {
                    fs::write(&to, fs::read(&from)?)
                        .with_context(|| format!("write {}", to.display()))?;
                }
            }
            cgroups.leaves.push(members);
        }
        Ok(cgroups)
    }

    /// Makes `command` start in the host's top-level groups, so that a cgroup namespace that it
    /// creates is rooted there. The caller must then call [`Self::move_to_leaves`].
    pub fn join_root_on_exec(&self, command: &mut Command) -> Result<()> {
        join_groups_on_exec(&self.groups, command)
    }

    /// Makes `command` start in the host's leaf groups.
    pub fn join_on_exec(&self, command: &mut Command) -> Result<()> {
        join_groups_on_exec(&self.leaves, command)
    }

    /// Moves a process that was started with [`Self::join_root_on_exec`] into the leaf groups.
    pub fn move_to_leaves(&self, process: u32) -> Result<()> {
        for group in &self.leaves {
            fs::write(group.join(PROCS_FILE), process.to_string())
                .with_context(|| format!("move a process into {}", group.display()))?;
        }
        Ok(())
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        destroy(&self.groups);
    }
}

fn join_groups_on_exec(groups: &[PathBuf], command: &mut Command) -> Result<()> {
    let open = |group: &PathBuf| {
        let path = group.join(PROCS_FILE);
        File::options()
            .write(true)
            .open(&path)
            .with_context(|| format!("open {}", path.display()))
    };
    let files = groups.iter().map(open).collect::<Result<Vec<_>>>()?;
    let enter = move || -> io::Result<()> {
        for mut file in &files {
            // Writing PID 0 moves the writing process itself.
            io::Write::write_all(&mut file, b"0")?;
        }
        Ok(())
    };
    // SAFETY: between fork and exec, the closure only writes to files that are already open.
    unsafe {
        command.pre_exec(enter);
    }
    Ok(())
}

/// Kills all processes in `groups` and their descendants, and removes the groups.
pub fn destroy(groups: &[PathBuf]) {
    // Repeat until the groups are empty, because a dying process may still fork or be blocked on a
    // kernel lock.
    for _ in 0..3000 {
        let processes: Vec<Pid> = groups.iter().flat_map(|group| processes(group)).collect();
        if processes.is_empty() {
            break;
        }
        for process in processes {
            let _gone = kill_process(process, Signal::KILL);
        }
        thread::sleep(Duration::from_millis(20));
    }
    for group in groups {
        remove(group);
    }
}

/// Returns the processes in `group` and its descendants.
fn processes(group: &Path) -> Vec<Pid> {
    // Thaw the group, because frozen processes cannot be killed.
    let _not_frozen = fs::write(group.join("freezer.state"), "THAWED");
    let text = fs::read_to_string(group.join(PROCS_FILE)).unwrap_or_default();
    let own = text
        .lines()
        .filter_map(|line| Pid::from_raw(line.parse().ok()?));
    own.chain(
        child_groups(group)
            .iter()
            .flat_map(|group| processes(group)),
    )
    .collect()
}

fn remove(group: &Path) {
    for group in child_groups(group) {
        remove(&group);
    }
    let _kept = fs::remove_dir(group);
}

fn child_groups(group: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_mount_parser_keeps_only_controller_options() {
        let mounts = "tmpfs /sys/fs/cgroup tmpfs rw,mode=755 0 0\n\
                      cgroup /sys/fs/cgroup/cpu cgroup rw,nosuid,relatime,cpu,cpuacct 0 0\n\
                      cgroup /sys/fs/cgroup/systemd cgroup rw,relatime,name=systemd 0 0\n\
                      cgroup2 /sys/fs/cgroup/unified cgroup2 rw,relatime,nsdelegate 0 0\n";
        let all = Hierarchy::parse(mounts);
        let options: Vec<(&str, &str)> = all
            .iter()
            .map(|one| (one.fs_type.as_str(), one.options.as_str()))
            .collect();
        assert_eq!(
            options,
            [
                ("cgroup", "cpu,cpuacct"),
                ("cgroup", "name=systemd"),
                ("cgroup2", "")
            ]
        );
    }
}
