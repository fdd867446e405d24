//! Guests in user-mode Linux: a kernel that is an ordinary process, as fast as the processor, with IPsec
//! whatever this machine's kernel has. It has one CPU and no JIT compiler for BPF.

mod build;
mod cache;
mod prebuilt;
mod recipe;

use std::fs;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, bail};

pub use self::build::{Arguments, build};
use self::cache::{KERNEL_FILE, MODULES_DIR};
pub use self::cache::{ensure, is_available, update};
use super::guest::BootingGuest;
use super::mount::Mount;
use super::process::{Channels, ConsoleOptions, GuestProcess, command_with_pdeathsig, socket_pair};
use super::{Kernel, Options};
use crate::command;
use crate::workspace::Workspace;

/// Where its memory can be, a sparse file. On a disk the guest is slower.
const MEMORY_DIRS: [&str; 3] = ["/dev/shm", "/tmp", "/var/tmp"];

/// Starts the kernel, after putting it into the cache if necessary.
pub fn start(
    workspace: &Workspace,
    options: &Options,
    marker: &str,
    channels: Channels,
    display: ConsoleOptions,
) -> Result<BootingGuest> {
    let files = cache::ensure(workspace, options.kernel)?;
    let program = files.join(KERNEL_FILE);
    let release = command::capture(Command::new(&program).arg("--version"))?;
    let release = release.trim();
    let (console_host, console_guest) = socket_pair()?;
    // A process namespace, because a killed kernel leaves the processes of its guest behind. Its first process
    // is a shell: the signal by which the kernel ends itself after a panic does not reach a first process.
    let mut kernel = command_with_pdeathsig("unshare");
    kernel
        .args(["--pid", "--fork", "--kill-child=KILL"])
        .args(["sh", "-c", "\"$@\"; exit $?", "sh"])
        .arg(&program)
        .arg(format!("mem={}M", options.memory))
        .args(["root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro"])
        // A kernel that is broken must not go on testing.
        .args(["quiet", "panic=-1", "oops=panic", "con=null"])
        // Linux 6.1 waits half a minute for other randomness than this machine's otherwise.
        .arg("random.trust_bootloader=on")
        .arg(format!("con0=null,fd:{}", console_guest.as_raw_fd()))
        .arg(format!("con1=fd:{},null", channels.commands.as_raw_fd()))
        .arg(format!("con2=null,fd:{}", channels.out.as_raw_fd()))
        .arg(format!("con3=null,fd:{}", channels.err.as_raw_fd()))
        .arg(format!("xtask.marker={marker}"));
    if options.kernel == Kernel::Newest {
        // Processes of the guest are stopped at less cost; older kernels cannot.
        kernel.arg("seccomp=on");
    }
    if options.kernel == Kernel::Kasan {
        // By default the kernel continues after a report, and the test would pass.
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
        .env("TMPDIR", memory_directory(options.memory)?);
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

/// A directory of this machine that the guest may write, at the same path.
fn hostfs_mount(directory: &Path) -> Mount {
    Mount {
        source: "none".to_owned(),
        target: directory.to_owned(),
        fs_type: "hostfs",
        options: directory.to_string_lossy().into_owned(),
    }
}

/// Where the kernel notes its process id, and the name of the guest there. What guests that were killed
/// have left goes.
fn allocate_umid(workspace: &Workspace) -> Result<(PathBuf, String)> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let directory = workspace.cache_dir().join("user-mode");
    fs::create_dir_all(&directory)
        .with_context(|| format!("failed to create {}", directory.display()))?;
    for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| name.split('-').next());
        if !owner.is_some_and(|pid| Path::new("/proc").join(pid).exists()) {
            // Another xtask may remove it at the same time.
            let _ignored = fs::remove_dir_all(entry.path());
        }
    }
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    Ok((directory, format!("{}-{count}", std::process::id())))
}

/// The first directory that has room for the guest's memory.
fn memory_directory(mib: u32) -> Result<&'static str> {
    let has_space = |directory: &str| {
        rustix::fs::statvfs(directory)
            .is_ok_and(|stats| stats.f_bavail * stats.f_frsize / (1 << 20) >= u64::from(mib))
    };
    let Some(directory) = MEMORY_DIRS
        .into_iter()
        .find(|directory| has_space(directory))
    else {
        bail!(
            "not enough free space for the guest's memory ({mib} MiB) in any of these \
             directories: {}",
            MEMORY_DIRS.join(", ")
        );
    };
    Ok(directory)
}
