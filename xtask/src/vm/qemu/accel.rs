//! Whether guests run on the processor or are emulated. `/dev/kvm` can exist and
//! yet be unable to run a stock guest, so it is tried, with a time limit.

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

/// How long a guest on KVM may take to say that it runs; it takes about one
/// second where KVM works.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// The file that says so in the trial's result.
const KVM_WORKS_MARKER: &str = "works";

/// QEMU 7.2 emulates cmpxchg16b wrongly with several CPUs: the guest's allocator
/// crashes. And it translates `rep stosb` byte by byte, which a guest that is told
/// of fast string instructions clears every page with: without, forks and page
/// faults take half the time.
const EMULATED_CPU: &str = "max,-cx16,-erms,-fsrm";

/// How the guest's instructions are executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accel {
    /// By the processor.
    Kvm,
    /// By QEMU's translator.
    Tcg,
}

impl Accel {
    /// Chooses for this machine. The result of the trial holds until the machine is booted anew or QEMU
    /// changes.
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

    /// QEMU's arguments.
    pub fn arguments(self, options: &Options) -> Vec<String> {
        let smp = options.cpus.to_string();
        let arguments: &[&str] = match self {
            Self::Kvm => &["-accel", "kvm", "-cpu", "host", "-smp", &smp],
            Self::Tcg if options.icount => &[
                "-accel",
                "tcg,thread=single",
                "-icount",
                "shift=0,align=off,sleep=off",
                "-cpu",
                EMULATED_CPU,
                "-smp",
                "1",
            ],
            Self::Tcg => &[
                "-accel",
                // Side by side, CPUs of QEMU 7.2 crash where the kernel patches its own code.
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
