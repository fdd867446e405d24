//! A host: mounts, a name and control groups beside its network namespace.

use std::{
    fs::{self, File},
    os::fd::{AsFd as _, AsRawFd as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::{
    mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change},
    process::{Pid, PidfdFlags, pidfd_open},
    system::sethostname,
    thread::{ThreadNameSpaceType, UnshareFlags, move_into_thread_name_spaces, unshare_unsafe},
};

use super::cgroups::{Cgroups, Hierarchy};
use crate::lab::{Netns, eventually};

/// Everything on it ends when it is dropped.
#[derive(Debug)]
pub struct Host {
    // Dropped first: it kills all that is there, the sleeper included.
    cgroups: Cgroups,
    /// Does nothing, and holds the namespaces.
    sleeper: Process,
}

/// A process of a host; killed when dropped.
#[derive(Debug)]
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _gone = self.0.kill();
        let _reaped = self.0.wait();
    }
}

impl Host {
    /// `id` is unique on this machine.
    pub fn new(id: &str, name: &str, netns: &Netns) -> Result<Self> {
        let cgroups = Cgroups::new(id)?;
        let mut command = netns.command("unshare");
        command
            .args(["--mount", "--propagation=slave", "--uts", "--cgroup"])
            .args(["sleep", "infinity"])
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        cgroups.join_root_on_exec(&mut command)?;
        let sleeper = Process(command.spawn().context("start a host")?);
        let host = Self { cgroups, sleeper };
        let pid = host.pid();
        eventually(Duration::from_secs(30), || {
            let program = fs::read_to_string(format!("/proc/{pid}/comm"))?;
            ensure!(program.trim() == "sleep", "{name} runs {program}");
            Ok(())
        })
        .context("start a host")?;
        host.cgroups.move_to_leaves(pid)?;
        host.enter(|| {
            sethostname(name.as_bytes()).context("name a host")?;
            mount_all()
        })?;
        Ok(host)
    }

    /// Of the process that holds its namespaces.
    pub fn pid(&self) -> u32 {
        self.sleeper.0.id()
    }

    /// A file of the host, as this program sees it.
    pub fn path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.pid()))
    }

    /// A program that runs there: one of this machine, or one that the mounts of a file hold.
    pub fn command(&self, mounts: Option<&File>, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={}", self.pid()));
        command.args(["--uts", "--net", "--cgroup"]);
        match mounts {
            Some(file) => {
                let (own, number) = (std::process::id(), file.as_raw_fd());
                command.arg(format!("--mount=/proc/{own}/fd/{number}"))
            }
            None => command.arg("--mount"),
        };
        command.arg(program);
        command
    }

    /// Lets a command's process, and those that it starts, end with the host.
    pub fn add_to_cgroups(&self, command: &mut Command) -> Result<()> {
        self.cgroups.join_on_exec(command)
    }

    /// Does something there, on a thread of its own.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let process = pidfd_open(Pid::from_child(&self.sleeper.0), PidfdFlags::empty())?;
        let enter = || -> Result<T> {
            // SAFETY: all threads keep one table of open files.
            unsafe { unshare_unsafe(UnshareFlags::FS) }?;
            let spaces = ThreadNameSpaceType::MOUNT
                | ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME
                | ThreadNameSpaceType::CONTROL_GROUP
                | ThreadNameSpaceType::NETWORK;
            move_into_thread_name_spaces(process.as_fd(), spaces).context("enter a host")?;
            work()
        };
        thread::scope(|scope| scope.spawn(enter).join())
            .map_err(|_| anyhow!("the thread on a host panicked"))?
    }
}

/// Gives a host its own `/run`, and `/sys` as its namespaces have it.
fn mount_all() -> Result<()> {
    let netns = File::open("/run/netns").context("open the network namespaces")?;
    mount_fs("tmpfs", "/run", "mode=755")?;
    // What an engine mounts there, the namespaces of its containers, is seen by the agent too.
    mount_change("/run", MountPropagationFlags::SHARED).context("share /run")?;
    fs::create_dir_all("/run/docker/plugins")?;
    bind_mount(&netns, "/run/netns")?;

    let hierarchies = Hierarchy::all()?;
    // The pins of the agent, which the test looks at.
    let pins = File::open("/sys/fs/bpf").context("open the BPF file system")?;
    mount_fs("sysfs", "/sys", "")?;
    bind_mount(&pins, "/sys/fs/bpf")?;
    let cgroups = Path::new("/sys/fs/cgroup");
    if hierarchies.iter().all(|one| one.mount_point != cgroups) {
        mount_fs("tmpfs", cgroups, "mode=755")?;
    }
    for Hierarchy {
        mount_point,
        fs_type,
        options,
    } in hierarchies
    {
        fs::create_dir_all(&mount_point)
            .with_context(|| format!("create {}", mount_point.display()))?;
        mount_fs(&fs_type, &mount_point, &options)?;
    }
    Ok(())
}

/// Mounts a file system that has no device.
pub fn mount_fs(fs_type: &str, target: impl AsRef<Path>, options: &str) -> Result<()> {
    let target = target.as_ref();
    let options = std::ffi::CString::new(options)?;
    mount(
        fs_type,
        target,
        fs_type,
        MountFlags::empty(),
        Some(options.as_c_str()),
    )
    .with_context(|| format!("mount {fs_type} at {}", target.display()))
}

/// Mounts a directory, whatever lies above it by now.
fn bind_mount(directory: &File, target: &str) -> Result<()> {
    fs::create_dir_all(target).with_context(|| format!("create {target}"))?;
    mount_bind_recursive(format!("/proc/self/fd/{}", directory.as_raw_fd()), target)
        .with_context(|| format!("mount at {target}"))
}
