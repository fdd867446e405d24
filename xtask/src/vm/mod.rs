//! Guests for tests: Debian's kernels in QEMU, and user-mode Linux, with this machine's own files.
//!
//! ```no_run
//! let mut guest = Guest::boot(&workspace, &Options::user_mode(Kernel::V6_12))?;
//! let status = guest.run(&Job::new(["ip", "link"]), &mut vm::to_our_output)?;
//! ```
//!
//! The guest's root is this machine's root, read-only, with a tmpfs above it for what the guest writes; so
//! every tool of this machine is there, and nothing the guest does stays. Only the target directory (and
//! `--share`) is writable. There is no network to the outside.

mod cli;
mod guest;
mod job;
mod kernel;
mod mount;
mod process;
mod qemu;
mod stream;
mod terminal;
mod user_mode;

pub use cli::{Arguments, KernelChoice, run, run_interactive};
pub use guest::{Guest, Stream, write_to_stdio};
pub use job::Job;
pub use kernel::{Flavour, Kernel, fetch};
pub use user_mode::{
    Arguments as BuildArguments, build, ensure as user_mode_kernel,
    is_available as has_user_mode_kernel, update as update_user_mode_kernel,
};

use std::path::PathBuf;
use std::time::Duration;

/// How a guest is booted.
#[derive(Debug, Clone)]
pub struct Options {
    /// The kernel it runs, and which build of it.
    pub kernel: Kernel,
    pub flavour: Flavour,
    /// Virtual CPUs. One when `icount` is set, and in user-mode Linux.
    pub cpus: u32,
    /// Guest time counts instructions, one per nanosecond: ratios repeat to
    /// about 1 %. Always emulated, always one CPU.
    pub icount: bool,
    /// Memory in MiB.
    pub memory: u32,
    /// Further directories that the guest may write, at the same path.
    pub shares: Vec<PathBuf>,
    /// How long a job may take before the guest is killed.
    pub timeout: Duration,
    /// Whether the guest's console is shown as it comes; it is shown anyway
    /// when the guest dies.
    pub console: bool,
}

impl Options {
    /// QEMU with one CPU, 2 GiB, ten minutes per job.
    pub fn new(kernel: Kernel) -> Self {
        Self {
            kernel,
            flavour: Flavour::Debian,
            cpus: 1,
            icount: false,
            memory: 2048,
            shares: Vec::new(),
            timeout: Duration::from_secs(600),
            console: false,
        }
    }

    /// User-mode Linux, whose memory costs only what the guest has touched.
    pub fn user_mode(kernel: Kernel) -> Self {
        Self {
            flavour: Flavour::UserMode,
            memory: 3072,
            ..Self::new(kernel)
        }
    }
}
