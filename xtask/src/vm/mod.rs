//! Runs test guests, either Debian's kernels in QEMU or user-mode Linux.
//!
//! ```no_run
//! let mut guest = Guest::boot(&workspace, &Options::user_mode(Kernel::V6_12))?;
//! let status = guest.run(&Job::new(["ip", "link"]), &mut vm::write_to_stdio)?;
//! ```
//!
//! The guest's root file system is the host's, mounted read-only under a tmpfs overlay. All host
//! tools are therefore available, and the guest's changes are discarded. Writes reach the host only
//! in cargo's target directory and in directories given with `--share`. The guest has no external
//! network access.

mod booting;
mod cli;
mod guest;
mod job;
mod kernel;
mod mount;
mod process;
mod qemu;
mod share;
mod stream;
mod terminal;
mod user_mode;

pub use cli::{Arguments, KernelChoice, run, run_interactive};
pub use guest::{Guest, Stream, write_to_stdio};
pub use job::Job;
pub use kernel::{Flavour, Kernel, fetch};
pub use user_mode::{
    Arguments as BuildArguments, OutdatedRecipe, build, ensure as user_mode_kernel,
    is_available as has_user_mode_kernel, update as update_user_mode_kernel,
};

use std::path::PathBuf;
use std::time::Duration;

/// The configuration of a guest.
#[derive(Debug, Clone)]
pub struct Options {
    pub kernel: Kernel,
    pub flavour: Flavour,
    /// The number of virtual CPUs. Guests with `icount` always have one. In user-mode Linux, only
    /// [`Kernel::Native`] can have more.
    pub cpus: u32,
    /// Whether the guest's clock advances by one nanosecond per instruction, which makes
    /// performance ratios repeatable to about 1 %. Forces emulation with one CPU.
    pub icount: bool,
    /// Whether to set `icount` if QEMU has no KVM. With a real clock, the timers of three unoptimized
    /// agents would saturate the emulated CPU, and requests would time out.
    pub icount_if_emulated: bool,
    /// Memory in MiB.
    pub memory: u32,
    /// Additional host directories that are mounted writable in the guest, at the same paths.
    pub shares: Vec<PathBuf>,
    /// The default timeout for a job. The guest is killed when it expires.
    pub timeout: Duration,
    /// Whether to print the guest's console output live. The last lines are always printed if the
    /// guest crashes.
    pub console: bool,
}

impl Options {
    /// Returns the defaults for a QEMU guest: one CPU, 2 GiB of memory and a ten-minute job
    /// timeout.
    pub fn new(kernel: Kernel) -> Self {
        Self {
            kernel,
            flavour: Flavour::Debian,
            cpus: 1,
            icount: false,
            icount_if_emulated: false,
            memory: 2048,
            shares: Vec::new(),
            timeout: Duration::from_secs(600),
            console: false,
        }
    }

    /// Returns the defaults for a user-mode Linux guest. It gets more memory than a QEMU guest,
    /// because only the pages that it touches use host memory.
    pub fn user_mode(kernel: Kernel) -> Self {
        Self {
            flavour: Flavour::UserMode,
            memory: 3072,
            ..Self::new(kernel)
        }
    }
}
