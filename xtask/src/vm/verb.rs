//! The verb `vm`.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};

use super::terminal::Terminal;
use super::{Guest, Job, Kernel, Options, to_our_output};
use crate::command;
use crate::workspace::Workspace;

/// Arguments of `vm`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Kernel to boot; `all` runs the command on each stable kernel in turn
    #[arg(long, value_enum, default_value_t = Choice::V6_12, value_name = "VERSION")]
    kernel: Choice,
    /// Use user-mode Linux instead of QEMU. It is fast, but has one CPU, no BPF JIT and no kernel
    /// modules
    #[arg(long, conflicts_with_all = ["cpus", "icount"])]
    user_mode: bool,
    /// Number of virtual CPUs. Emulated CPUs do not run in parallel
    #[arg(long, default_value_t = 1, value_name = "N")]
    cpus: u32,
    /// Derive the guest's clock from the instruction count, to compare relative performance (uses
    /// one emulated CPU)
    #[arg(long)]
    icount: bool,
    /// Guest memory [default: 2048, or 3072 with --user-mode]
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

/// Which kernels a verb runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Choice {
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
    /// The kernels of all stable Debian releases
    All,
}

impl Choice {
    /// The kernels meant, oldest first.
    pub fn kernels(self) -> &'static [Kernel] {
        match self {
            Self::V6_1 => &[Kernel::V6_1],
            Self::V6_12 => &[Kernel::V6_12],
            Self::Newest => &[Kernel::Newest],
            Self::Kasan => &[Kernel::Kasan],
            Self::All => &Kernel::ALL,
        }
    }
}

/// Runs the command in a guest, or a shell; returns the exit status.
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
        let usual = if user_mode {
            Options::user_mode(kernel)
        } else {
            Options::new(kernel)
        };
        let options = Options {
            cpus,
            icount,
            memory: memory.unwrap_or(usual.memory),
            shares: share.clone(),
            timeout: Duration::from_secs(timeout),
            console,
            ..usual
        };
        let this = match command.as_slice() {
            [] => shell(workspace, &options)?,
            [line] => {
                Guest::boot(workspace, &options)?.run(&Job::script(line), &mut to_our_output)?
            }
            words => Guest::boot(workspace, &options)?.run(&Job::new(words), &mut to_our_output)?,
        };
        if status == 0 {
            status = this;
        }
    }
    Ok(status)
}

/// An interactive shell on our terminal, without time limit.
fn shell(workspace: &Workspace, options: &Options) -> Result<i32> {
    if !std::io::stdin().is_terminal() {
        bail!(
            "an interactive shell requires a terminal: run this command in a terminal, or \
             specify a command with `cargo xtask vm -- COMMAND`"
        );
    }
    interactive(workspace, options, "exec bash -l")
}

/// A line of shell on our terminal, without time limit.
pub fn interactive(workspace: &Workspace, options: &Options, line: &str) -> Result<i32> {
    if !std::io::stdin().is_terminal() {
        bail!(
            "an interactive session in the VM requires a terminal, but standard input is not a \
             terminal"
        );
    }
    let size = Terminal::size();
    let _restored = Terminal::save();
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
    guest.run(&job, &mut to_our_output)
}
