//! Finds a kernel on which the demo and the tests can run clusters.
//!
//! Each check tries the operation, because the user ID proves nothing: root in a container cannot
//! load BPF programs, and an ordinary user can often boot a guest.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rustix::mount::{FsOpenFlags, fsconfig_create, fsopen};
use rustix::thread::CapabilitySet;

use crate::tools::{self, Tool};
use crate::vm::{self, Guest, Job, Kernel};
use crate::workspace::Workspace;
use crate::{ipsec, ui, user};

/// The user-mode kernels that the demo and the basic tests use if they are cached, best first.
const GUEST_KERNELS: [Kernel; 2] = [Kernel::Newest, Kernel::V6_12];

/// Checks that this process may create hosts, and load or unload BPF programs.
pub fn check_privileges() -> Result<()> {
    ensure!(
        user::has_capabilities(CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN)
            && can_create_bpf_file_system(),
        "this process may not create network namespaces or load BPF programs: {}",
        user::privilege_remedy()
    );
    Ok(())
}

/// Checks that this process can create hosts and load BPF programs on the running kernel.
pub fn check_running_kernel() -> Result<()> {
    check_privileges()?;
    let system = rustix::system::uname();
    let release = system.release().to_string_lossy();
    ensure!(
        is_recent(&release),
        "Linux {release} is too old: use Linux 6.1 or later"
    );
    ensure!(
        Path::new("/sys/kernel/btf/vmlinux").exists() || is_at_least(&release, [6, 8]),
        "the running kernel has no BTF: use Linux 6.8 or later, or a kernel with CONFIG_DEBUG_INFO_BTF"
    );
    Ok(())
}

/// A user namespace has all capabilities, but it cannot create a BPF file system. The check mounts
/// nothing.
fn can_create_bpf_file_system() -> bool {
    fsopen("bpf", FsOpenFlags::FSOPEN_CLOEXEC).is_ok_and(|context| fsconfig_create(context).is_ok())
}

/// Installs the tools of the demo and the basic tests. `needs_guest` includes the tools of a guest, so
/// that a failed installation prints one complete command.
pub fn ensure_tools(workspace: &Workspace, needs_guest: bool) -> Result<()> {
    let mut needed = tools::basic_tools();
    let is_cached = |kernel| vm::has_user_mode_kernel(workspace, kernel).unwrap_or(false);
    if needs_guest && !GUEST_KERNELS.into_iter().any(is_cached) {
        let is_listed = |tool: &Tool| needed.iter().any(|it| it.probe == tool.probe);
        let more = Vec::from_iter(tools::QEMU_TOOLS.iter().filter(|it| !is_listed(it)));
        needed.extend(more);
    }
    tools::ensure(workspace, &needed)
}

/// Enterprise Linux 9 has backports of the required features.
fn is_recent(release: &str) -> bool {
    is_at_least(release, [6, 1]) || release.contains(".el9")
}

fn is_at_least(release: &str, version: [u32; 2]) -> bool {
    let numbers = release
        .split(['.', '-'])
        .map_while(|it| it.parse::<u32>().ok());
    numbers.ge(version)
}

/// Returns the fastest guest that boots and has IPsec: a cached user-mode kernel, or else a stable
/// Debian kernel in QEMU. Never compiles a kernel. `kernel` and `only_qemu` limit the choice.
pub fn find_guest(
    workspace: &Workspace,
    kernel: Option<Kernel>,
    only_qemu: bool,
) -> Result<vm::Options> {
    for kernel in kernel.map_or_else(|| GUEST_KERNELS.to_vec(), |it| vec![it]) {
        if !only_qemu && vm::has_user_mode_kernel(workspace, kernel)? {
            match try_guest(workspace, vm::Options::user_mode(kernel)) {
                Ok(options) => return Ok(options),
                Err(error) => ui::warn(format_args!("{error:#}")),
            }
        }
    }
    try_guest(workspace, vm::Options::new(kernel.unwrap_or(Kernel::V6_12)))
}

fn try_guest(workspace: &Workspace, options: vm::Options) -> Result<vm::Options> {
    Guest::boot(workspace, &options)
        .context("cannot start a guest")?
        .capture(&Job::new(["sh", "-c", &ipsec::probe_script()]))
        .context("the guest does not support IPsec")?;
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_are_compared_as_numbers() {
        for release in [
            "6.1.0-18-amd64",
            "6.12.9+deb13",
            "10.0-rc1",
            "5.14.0-503.el9_5.x86_64",
        ] {
            assert!(is_recent(release), "{release}");
        }
        for release in ["6.0.19", "5.15.0-91-generic", "4.18.0-553.el8_10.x86_64"] {
            assert!(!is_recent(release), "{release}");
        }
    }
}
