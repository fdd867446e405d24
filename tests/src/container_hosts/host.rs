//! A simulated host: a node's network namespace extended with its own mounts, host name and
//! cgroups.

use std::{
    fs::{self, File},
    num::NonZeroU64,
    os::{
        fd::{AsFd as _, AsRawFd as _},
        unix::process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_testbed::cgroups::{Cgroups, Hierarchy};
use rustix::{
    mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change},
    process::{Pid, PidfdFlags, pidfd_open},
    system::sethostname,
    thread::{
        ThreadNameSpaceType, UnshareFlags, move_into_thread_name_spaces, set_current_timer_slack,
        unshare_unsafe,
    },
};

use crate::lab::{Netns, eventually};

/// The time by which the kernel may delay the timers of Go programs.
const TIMER_SLACK_NANOS: u64 = 2_000_000;
const UML_TIMER_SLACK_NANOS: u64 = 10_000_000;

/// A wrapper for `/opt/runc` that removes the IPC namespace from container specs, because user-mode
/// Linux does not support it.
pub const RUNC_WITHOUT_IPC: &str = r#"#!/bin/busybox sh
for word; do
  [ "$last" != --bundle ] || /bin/busybox sed -i 's/{"type":"ipc"[^}]*},//; s/,{"type":"ipc"[^}]*}//; s/"type":"mqueue"/"type":"tmpfs"/' "$word/config.json"
  last=$word
done
exec /opt/runc "$@"
"#;

/// A simulated host. Dropping it kills all of its processes.
#[derive(Debug)]
pub struct Host {
    // Declared first, so that it is dropped first and kills all processes, including `sleeper`.
    cgroups: Cgroups,
    /// An idle process that keeps the host's namespaces alive.
    sleeper: Process,
}

/// A process on a simulated host, which is killed when dropped.
#[derive(Debug)]
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _gone = self.0.kill();
        let _reaped = self.0.wait();
    }
}

impl Host {
    /// Creates a host with the host name `name`. `id` names its cgroups and must be unique on the
    /// test machine.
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
            sethostname(name.as_bytes()).context("set the host name")?;
            mount_all()
        })?;
        Ok(host)
    }

    /// Returns the PID of the process that holds the host's namespaces.
    pub fn pid(&self) -> u32 {
        self.sleeper.0.id()
    }

    /// Translates a path on the simulated host into a path that the test process can open.
    pub fn path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.pid()))
    }

    /// Returns a command that runs `program` in the host's namespaces. If `mounts` is given, that
    /// mount namespace is used instead of the host's.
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

    /// Makes `command` start in the host's cgroups, so that it and its descendants are killed with
    /// the host.
    pub fn add_to_cgroups(&self, command: &mut Command) -> Result<()> {
        self.cgroups.join_on_exec(command)
    }

    /// Runs `work` on a new thread inside the host's namespaces.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let process = pidfd_open(Pid::from_child(&self.sleeper.0), PidfdFlags::empty())?;
        let enter = || -> Result<T> {
            // SAFETY: `FS` does not unshare the file descriptor table, so all threads keep sharing
            // it.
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

/// Reduces the CPU time of the Go programs that `command` starts.
pub fn tune_go_runtime(command: &mut Command) {
    command.envs([
        ("GOMAXPROCS", "1"),
        ("GODEBUG", "asyncpreemptoff=1,madvdontneed=0"),
    ]);
    if is_user_mode_linux() {
        relax_timers(command);
    } else {
        // A larger heap needs fewer collections but more page faults, which are slow in a guest.
        command.env("GOGC", "400");
    }
}

/// Lets the kernel merge the wake-ups of `command` and its descendants. Go's monitor thread wakes up
/// as often as every 20 µs, which is less than a thread switch takes in user-mode Linux.
pub fn relax_timers(command: &mut Command) {
    let slack = NonZeroU64::new(match is_user_mode_linux() {
        true => UML_TIMER_SLACK_NANOS,
        false => TIMER_SLACK_NANOS,
    });
    // SAFETY: between fork and exec, the closure makes one system call and does not allocate.
    unsafe {
        command.pre_exec(move || Ok(set_current_timer_slack(slack)?));
    }
}

/// Whether this is one of the user-mode kernels, which have no IPC namespaces.
pub fn is_user_mode_linux() -> bool {
    !Path::new("/proc/self/ns/ipc").exists()
}

/// Returns a command that runs BusyBox in the container whose first process is `pid`. It costs a
/// fraction of `docker exec` or `kubectl exec`, which start several Go programs.
pub fn busybox_in_container(pid: u64) -> Command {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--target={pid}"))
        .args(["--mount", "--uts", "--net", "--pid", "/bin/busybox"])
        .env_clear()
        .env("PATH", "/bin:/usr/bin");
    command
}

/// Mounts a private `/run` for the host, and a `/sys` that reflects the host's namespaces.
fn mount_all() -> Result<()> {
    let netns = File::open("/run/netns").context("open the network namespaces")?;
    mount_fs("tmpfs", "/run", "mode=755")?;
    // Share `/run`, so that the agent sees the container namespaces that the Docker daemon mounts
    // there.
    mount_change("/run", MountPropagationFlags::SHARED).context("share /run")?;
    fs::create_dir_all("/run/docker/plugins")?;
    bind_mount(&netns, "/run/netns")?;

    let hierarchies = Hierarchy::all()?;
    // Keep the test machine's BPF file system, so that the test can inspect the agent's pins.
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

/// Mounts a file system that has no backing device, such as tmpfs.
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

/// Bind-mounts an open directory at `target`. This works even if another mount has since covered
/// the directory's path.
fn bind_mount(directory: &File, target: &str) -> Result<()> {
    fs::create_dir_all(target).with_context(|| format!("create {target}"))?;
    mount_bind_recursive(format!("/proc/self/fd/{}", directory.as_raw_fd()), target)
        .with_context(|| format!("mount at {target}"))
}
