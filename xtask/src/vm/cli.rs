//! `cargo xtask vm`: boots a guest and runs a command or an interactive shell in it.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};

use super::terminal::TerminalGuard;
use super::{Guest, Job, Kernel, Options, write_to_stdio};
use crate::command;
use crate::workspace::Workspace;

/// Arguments of `vm`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Kernel to boot; `all` runs the command on each stable kernel in turn
    #[arg(long, value_enum, default_value_t = KernelChoice::V6_12, value_name = "VERSION")]
    kernel: KernelChoice,
    /// Use user-mode Linux instead of QEMU. It is fast, but only its kernel `native` has a BPF JIT
    /// and can have several CPUs
    #[arg(long, conflicts_with = "icount")]
    user_mode: bool,
    /// Number of virtual CPUs. Emulated CPUs do not run in parallel
    #[arg(long, default_value_t = 1, value_name = "N")]
    cpus: u32,
    /// Derive the guest's clock from the instruction count, to compare relative performance (uses
    /// one emulated CPU)
    #[arg(long)]
    icount: bool,
    /// Guest memory. The kernel `native` gets at most 1024 [default: 2048, or 3072 with
    /// --user-mode]
    #[arg(long, value_name = "MIB")]
    memory: Option<u32>,
    /// Share a directory with the guest, writable and at the same path. Can be repeated. Cargo's
    /// target directory is always shared
    #[arg(long, value_name = "DIR")]
    share: Vec<PathBuf>,
    /// Kill the VM if the command runs longer than this
    #[arg(long, default_value_t = 600, value_name = "SECONDS")]
    timeout: u64,
    /// Show the guest kernel's console output
    #[arg(long)]
    console: bool,
    /// Command to run, with its arguments. A single argument is run as a bash command line. Without
    /// a command, an interactive shell starts
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// The guest kernels that the `--kernel` option selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum KernelChoice {
    /// Debian 12
    #[value(name = "6.1")]
    V6_1,
    /// Debian 12 backports, Debian 13
    #[value(name = "6.12")]
    V6_12,
    /// Latest kernel in Debian unstable
    Newest,
    /// 6.12 with KASAN and symbols; user-mode Linux only, built on first use
    Kasan,
    /// 6.12 without BTF; user-mode Linux only, built on first use
    NoBtf,
    /// `newest` with IPVS, for Docker's overlay driver; user-mode Linux only, built on first use
    Ipvs,
    /// `newest` with a BPF JIT, vector cryptography and symbols, for benchmarks; user-mode Linux
    /// only, built on first use
    Native,
    /// The kernels of all stable Debian releases
    All,
}

impl KernelChoice {
    /// Returns the selected kernels, oldest first.
    pub fn kernels(self) -> &'static [Kernel] {
        match self {
            Self::V6_1 => &[Kernel::V6_1],
            Self::V6_12 => &[Kernel::V6_12],
            Self::Newest => &[Kernel::Newest],
            Self::Kasan => &[Kernel::Kasan],
            Self::NoBtf => &[Kernel::NoBtf],
            Self::Ipvs => &[Kernel::Ipvs],
            Self::Native => &[Kernel::Native],
            Self::All => &Kernel::ALL,
        }
    }
}

/// Runs the command or a shell on each selected kernel. Returns the first nonzero exit status, or
/// 0.
pub fn run(workspace: &Workspace, arguments: Arguments) -> Result<i32> {
    let Arguments {
        kernel,
        user_mode,
        cpus,
        icount,
        memory,
        share,
        timeout,
        console,
        command,
    } = arguments;
    let mut status = 0;
    for &kernel in kernel.kernels() {
        let defaults = if user_mode {
            Options::user_mode(kernel)
        } else {
            Options::new(kernel)
        };
        let options = Options {
            cpus,
            icount,
            memory: memory.unwrap_or(defaults.memory),
            shares: share.clone(),
            timeout: Duration::from_secs(timeout),
            console,
            ..defaults
        };
        let kernel_status = match command.as_slice() {
            [] => run_shell(workspace, &options)?,
            [line] => {
                Guest::boot(workspace, &options)?.run(&Job::script(line), &mut write_to_stdio)?
            }
            argv => Guest::boot(workspace, &options)?.run(&Job::new(argv), &mut write_to_stdio)?,
        };
        if status == 0 {
            status = kernel_status;
        }
    }
    Ok(status)
}

/// Runs an interactive login shell in a guest, without a timeout.
fn run_shell(workspace: &Workspace, options: &Options) -> Result<i32> {
    if !std::io::stdin().is_terminal() {
        bail!(
            "an interactive shell requires a terminal: run this command in a terminal, or \
             specify a command with `cargo xtask vm -- COMMAND`"
        );
    }
    run_interactive(workspace, options, "exec bash -l")
}

/// Boots a guest and runs the shell command `line` in it, attached to xtask's terminal and without
/// a timeout.
pub fn run_interactive(workspace: &Workspace, options: &Options, line: &str) -> Result<i32> {
    if !std::io::stdin().is_terminal() {
        bail!(
            "an interactive session in the VM requires a terminal, but standard input is not a \
             terminal"
        );
    }
    let size = TerminalGuard::size();
    let _restored = TerminalGuard::save();
    let mut guest = Guest::boot_with(workspace, options, true)?;
    let size = size.map_or(String::new(), |(rows, columns)| {
        format!("stty rows {rows} columns {columns} < /dev/terminal; ")
    });
    let term = std::env::var("TERM").unwrap_or_else(|_| "linux".to_owned());
    let job = Job::script(&format!(
        "{size}exec setsid --ctty --wait bash -c {} < /dev/terminal > /dev/terminal 2>&1",
        command::quote(line)
    ))
    .env("TERM", term)
    .timeout(Duration::from_secs(u64::from(u32::MAX)));
    guest.run(&job, &mut write_to_stdio)
}
