//! Finds the `modprobe` program. The container image has none, so an agent in a pod runs the
//! host's, which understands the host's module compression and configuration.
//!
//! A `modprobe` in the image would add several libraries, including OpenSSL.

use std::{env, fs, os::unix::process::CommandExt as _, process::Command};

use super::host_rules::HOST_ROOT;

/// Holds the path of the program that the kernel runs to load a module on demand.
const KERNEL_MODPROBE: &str = "/proc/sys/kernel/modprobe";
/// The `PATH` that the kernel gives to that program (kernel/module/kmod.c).
const KERNEL_PATH: &str = "/sbin:/usr/sbin:/bin:/usr/bin";

/// Returns a command for the `modprobe` in `PATH`, or else for the one that the kernel runs. Returns
/// `None` if the administrator has also disabled the kernel's.
pub fn command() -> Option<Command> {
    let path = env::var_os("PATH").unwrap_or_default();
    if env::split_paths(&path).any(|directory| directory.join("modprobe").is_file()) {
        return Some(Command::new("modprobe"));
    }
    let program = fs::read_to_string(KERNEL_MODPROBE).ok()?;
    let program = Some(program.trim_end()).filter(|it| it.starts_with('/'))?;
    let mut command = Command::new(program);
    command.env_clear().env("PATH", KERNEL_PATH);
    let enter_host_root = || {
        rustix::process::chdir(HOST_ROOT)?;
        Ok(rustix::process::chroot(c".")?)
    };
    // SAFETY: the closure makes two async-signal-safe system calls. It does not allocate, because
    // rustix copies a short path to the stack.
    unsafe { command.pre_exec(enter_host_root) };
    Some(command)
}
