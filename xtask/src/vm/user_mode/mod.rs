//! Starts user-mode Linux guests. The guest kernel runs as an ordinary process without emulation,
//! and supports IPsec even if the host kernel does not. Only [`Kernel::Native`] has a BPF JIT
//! compiler and can have several CPUs.

mod build;
mod cache;
mod cli;
mod layout;
mod prebuilt;
mod recipe;

use std::fs;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, bail};
use rustix::fs::StatVfsMountFlags;
use rustix::thread::CapabilitySet;

pub use self::build::OutdatedRecipe;
pub use self::cache::{ensure, is_available, update};
pub use self::cli::{Arguments, build};
use self::layout::{KERNEL_FILE, MODULES_DIR};
use super::booting::BootingGuest;
use super::mount::Mount;
use super::process::{Channels, ConsoleOptions, GuestProcess, socket_pair, unshare_with};
use super::{Kernel, Options};
use crate::command;
use crate::workspace::Workspace;

/// Candidate directories for the sparse file that backs the guest's memory, in order of preference.
/// A disk-backed directory makes the guest slower.
const MEMORY_DIRS: [&str; 3] = ["/dev/shm", "/tmp", "/var/tmp"];

/// `CONFIG_NR_CPUS` in `native.config`.
const MAX_NATIVE_CPUS: u32 = 4;
/// With more memory, JIT-compiled code may lie too far from the kernel's helper functions for a
/// 32-bit call.
const MAX_NATIVE_MEMORY_MIB: u32 = 1024;

/// Starts the kernel, after putting it into the cache if necessary.
pub fn start(
    workspace: &Workspace,
    options: &Options,
    marker: &str,
    channels: Channels,
    display: ConsoleOptions,
) -> Result<BootingGuest> {
    let (max_cpus, memory) = match options.kernel {
        Kernel::Native => (MAX_NATIVE_CPUS, options.memory.min(MAX_NATIVE_MEMORY_MIB)),
        _ => (1, options.memory),
    };
    if options.cpus > max_cpus {
        bail!(
            "user-mode Linux {} cannot run with {} CPUs: select the kernel `native`, and at most \
             {MAX_NATIVE_CPUS} CPUs",
            options.kernel,
            options.cpus
        );
    }
    let files = cache::ensure(workspace, options.kernel)?;
    let program = files.join(KERNEL_FILE);
    let release = command::capture(Command::new(&program).arg("--version"))?;
    let release = release.trim();
    let (console_host, console_guest) = socket_pair()?;
    // Use a PID namespace, because killing the kernel would otherwise leave the guest's processes
    // running. A shell is PID 1, because PID 1 would ignore the signal with which the kernel
    // terminates itself after a panic.
    let mut kernel = unshare_with(CapabilitySet::SYS_ADMIN);
    kernel.args(["--pid", "--fork", "--kill-child=KILL"]);
    if options.cpus <= 1 {
        // A system call in the guest switches between two host processes. If they run on different
        // CPUs, each switch has to wake the other CPU, which adds almost half to a test's CPU time.
        let cpu = rustix::thread::sched_getcpu();
        kernel.args(["taskset", "--cpu-list", &cpu.to_string()]);
    }
    kernel
        .args(["sh", "-c", "\"$@\"; exit $?", "sh"])
        .arg(&program)
        .arg(format!("mem={memory}M"))
        .args(["root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro"])
        // Panic on an oops, so that tests do not continue on a corrupted kernel.
        .args(["quiet", "panic=-1", "oops=panic", "con=null"])
        .arg(format!("con0=null,fd:{}", console_guest.as_raw_fd()))
        .arg(format!("con1=fd:{},null", channels.commands.as_raw_fd()))
        .arg(format!("con2=null,fd:{}", channels.out.as_raw_fd()))
        .arg(format!("con3=null,fd:{}", channels.err.as_raw_fd()))
        .arg(format!("xtask.marker={marker}"));
    if matches!(
        options.kernel,
        Kernel::Newest | Kernel::Ipvs | Kernel::Native
    ) {
        // seccomp intercepts the guest's system calls at lower cost. Older kernels do not support
        // this mode.
        kernel.arg("seccomp=on");
    }
    if options.kernel == Kernel::Native {
        kernel.arg(format!("ncpus={}", options.cpus));
    }
    if options.kernel == Kernel::Kasan {
        // By default the kernel continues after a KASAN report, and the test would pass.
        kernel.arg("kasan.fault=panic");
    }
    if display.terminal {
        kernel.arg("con4=fd:0,fd:1");
    }
    let init = workspace.root.join("xtask/src/vm/user_mode/init.sh");
    kernel.arg(format!("init=\"{}\"", init.display()));
    let (directory, name) = allocate_umid(workspace)?;
    kernel
        .arg(format!("uml_dir={}/", directory.display()))
        .arg(format!("umid={name}"))
        .env("TMPDIR", memory_directory(memory)?);
    let writable = std::iter::once(&workspace.target).chain(&options.shares);
    Ok(BootingGuest {
        description: format!("Linux {release} (user mode)"),
        process: GuestProcess::start(
            kernel,
            (console_host, console_guest),
            Some(channels),
            display,
        )
        .context("failed to run user-mode Linux")?,
        mounts: std::iter::once(Mount::bind_host_dir(
            &files.join(MODULES_DIR),
            &Path::new("/lib/modules").join(release),
        ))
        .chain(writable.map(|directory| hostfs_mount(directory)))
        .collect(),
        shares: Vec::new(),
    })
}

/// Returns a mount that makes a host directory writable in the guest, at the same path.
fn hostfs_mount(directory: &Path) -> Mount {
    Mount {
        source: "none".to_owned(),
        target: directory.to_owned(),
        fs_type: "hostfs",
        options: directory.to_string_lossy().into_owned(),
    }
}

/// Returns the directory for the kernel's PID file (`uml_dir`) and a unique guest name (`umid`).
/// Also removes the files left by xtask processes that have exited.
fn allocate_umid(workspace: &Workspace) -> Result<(PathBuf, String)> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let directory = workspace.cache_dir().join("user-mode");
    fs::create_dir_all(&directory)
        .with_context(|| format!("failed to create {}", directory.display()))?;
    for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| name.split('-').next());
        if !owner.is_some_and(|pid| Path::new("/proc").join(pid).exists()) {
            // Ignore errors, because another xtask process may remove the directory concurrently.
            let _ignored = fs::remove_dir_all(entry.path());
        }
    }
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    Ok((directory, format!("{}-{count}", std::process::id())))
}

/// Returns the first of [`MEMORY_DIRS`] that has `mib` MiB of free space, and whose files can be
/// mapped as code. Docker mounts `/dev/shm` with `noexec`.
fn memory_directory(mib: u32) -> Result<&'static str> {
    let is_usable = |directory: &str| {
        rustix::fs::statvfs(directory).is_ok_and(|stats| {
            stats.f_bavail * stats.f_frsize / (1 << 20) >= u64::from(mib)
                && !stats.f_flag.contains(StatVfsMountFlags::NOEXEC)
        })
    };
    let Some(directory) = MEMORY_DIRS
        .into_iter()
        .find(|directory| is_usable(directory))
    else {
        bail!(
            "cannot store the guest's memory, because each of the directories {} is mounted with \
             `noexec` or has less than {mib} MiB of free space: remount or clean one of them",
            MEMORY_DIRS.join(", ")
        );
    };
    Ok(directory)
}
