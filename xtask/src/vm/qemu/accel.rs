//! Chooses between KVM and emulation for QEMU guests. `/dev/kvm` can exist but fail to run a stock
//! kernel, so KVM is tested by booting a guest with a timeout.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{BootConfig, boot};
use crate::vm::Options;
use crate::vm::kernel::KernelImage;
use crate::vm::process::ConsoleOptions;
use crate::workspace::Workspace;
use crate::{command, ui};

/// Maximum time for the KVM test boot. It takes about one second if KVM works.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// The file in the probe's cache entry whose presence records that KVM works.
const KVM_WORKS_MARKER: &str = "works";

/// The QEMU CPU model for emulated guests.
///
/// `cx16` is disabled because QEMU 7.2 emulates `cmpxchg16b` incorrectly with several CPUs, which
/// crashes the guest's allocator.
///
/// `erms` and `fsrm` are disabled because they make the guest clear pages with `rep stosb`, which
/// QEMU emulates byte by byte. Without them, forks and page faults take half the time.
const EMULATED_CPU: &str = "max,-cx16,-erms,-fsrm";

/// The QEMU accelerator that executes the guest's instructions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accel {
    /// Hardware virtualization.
    Kvm,
    /// Software emulation with QEMU's Tiny Code Generator.
    Tcg,
}

impl Accel {
    /// Selects KVM if it works on this machine and `icount` is off. The result of the KVM probe is
    /// cached until the host reboots or the QEMU version changes.
    pub fn detect(
        workspace: &Workspace,
        options: &Options,
        image: &KernelImage,
        initramfs: &Path,
    ) -> Result<Self> {
        if options.icount || fs::File::options().write(true).open("/dev/kvm").is_err() {
            return Ok(Self::Tcg);
        }
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let qemu = command::capture(Command::new("qemu-system-x86_64").arg("--version"))
            .context("failed to get the QEMU version")?;
        let probe_result = workspace
            .store
            .get_or_create("kvm-trial", &[&boot, &qemu], |dir| {
                ui::note("checking whether KVM (/dev/kvm) can run a guest");
                if probe_kvm(options, image, initramfs)? {
                    fs::write(dir.join(KVM_WORKS_MARKER), "")
                        .context("failed to cache the result of the KVM check")?;
                } else {
                    ui::note("KVM does not work on this machine, so guests will be emulated");
                }
                Ok(())
            })?;
        Ok(if probe_result.join(KVM_WORKS_MARKER).exists() {
            Self::Kvm
        } else {
            Self::Tcg
        })
    }

    /// Returns the QEMU arguments for the accelerator, the CPU model and the CPU count.
    pub fn arguments(self, options: &Options) -> Vec<String> {
        let smp = options.cpus.to_string();
        let arguments: &[&str] = match self {
            Self::Kvm => &["-accel", "kvm", "-cpu", "host", "-smp", &smp],
            Self::Tcg if options.icount => &[
                "-accel",
                "tcg,thread=single",
                "-icount",
                // With `sleep=on`, the clock of an idle guest follows real time. Otherwise, it would
                // jump to the next timeout whenever the guest waits for the host's files.
                "shift=0,align=off,sleep=on",
                "-cpu",
                EMULATED_CPU,
                "-smp",
                "1",
            ],
            Self::Tcg => &[
                "-accel",
                // With multi-threaded TCG, QEMU 7.2 crashes when the guest kernel patches its own
                // code.
                "tcg,thread=single",
                "-cpu",
                EMULATED_CPU,
                "-smp",
                &smp,
            ],
        };
        arguments
            .iter()
            .map(|&argument| argument.to_owned())
            .collect()
    }
}

fn probe_kvm(options: &Options, image: &KernelImage, initramfs: &Path) -> Result<bool> {
    let config = BootConfig {
        image,
        initramfs,
        accel: Accel::Kvm,
        kernel_arguments: "xtask.probe",
        shares: &[],
        channels: None,
        display: ConsoleOptions::default(),
    };
    let mut machine = boot(options, config)?;
    machine.wait(PROBE_TIMEOUT);
    Ok(machine.kill_and_read_console().contains("xtask: probe ok"))
}
