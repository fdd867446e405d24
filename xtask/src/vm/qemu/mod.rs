//! Starts QEMU guests, which run a Debian cloud kernel and access the host's files through
//! virtiofs.

mod accel;
mod fstab;
mod initramfs;
mod modules;

use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use self::accel::Accel;
use super::Options;
use super::booting::BootingGuest;
use super::kernel::{self, KernelImage};
use super::mount::Mount;
use super::process::{Channels, ConsoleOptions, GuestProcess, command_with_pdeathsig, socket_pair};
use super::share::VirtiofsShare;
use crate::workspace::Workspace;

/// Kernel arguments that save emulation time. QEMU translates code again for each address at which
/// it runs, so address randomization slows down every process. The timer check can also panic on a
/// busy machine.
const FAST_BOOT: &str = "mitigations=off norandmaps cryptomgr.notests no_timer_check";

/// Kernel arguments for a guest that counts instructions. They avoid the calibration of timers, in
/// which each loop emulates up to 200 million instructions.
const ICOUNT_BOOT: &str = "nolapic_timer tsc_early_khz=1000000";

/// The inputs for QEMU's command line, in addition to the guest's [`Options`].
struct BootConfig<'a> {
    image: &'a KernelImage,
    initramfs: &'a Path,
    accel: Accel,
    /// Extra arguments for the guest kernel's command line.
    kernel_arguments: &'a str,
    shares: &'a [VirtiofsShare],
    channels: Option<Channels>,
    display: ConsoleOptions,
}

/// Prepares the kernel, the initramfs and the virtiofs shares, and starts QEMU.
pub fn start(
    workspace: &Workspace,
    options: &Options,
    marker: &str,
    channels: Channels,
    display: ConsoleOptions,
) -> Result<BootingGuest> {
    let image = kernel::fetch(workspace, options.kernel)?;
    let initramfs = initramfs::ensure(&image, &workspace.cache_dir().join("vm"))?;
    let accel = Accel::detect(workspace, options, &image, &initramfs)?;
    let options = &Options {
        icount: options.icount || (options.icount_if_emulated && accel == Accel::Tcg),
        ..options.clone()
    };

    let mut shares = vec![
        VirtiofsShare::start("root", Path::new("/"), true)?,
        VirtiofsShare::start("target", &workspace.target, false)?,
    ];
    for (number, path) in options.shares.iter().enumerate() {
        shares.push(VirtiofsShare::start(
            &format!("share{number}"),
            path,
            false,
        )?);
    }
    let mut mounts = vec![Mount::bind_host_dir(
        &image.modules,
        &Path::new("/lib/modules").join(&image.release),
    )];
    // Skip the first share, the host's root, which the initramfs mounts.
    mounts.extend(shares.iter().skip(1).map(|share| Mount {
        source: share.tag.clone(),
        target: share.path.clone(),
        fs_type: "virtiofs",
        options: String::new(),
    }));
    let kind = match accel {
        Accel::Kvm => "KVM",
        Accel::Tcg => "emulated",
    };
    let cpus = if options.icount {
        "1 CPU counting instructions".to_owned()
    } else {
        format!("{} CPUs", options.cpus)
    };
    let process = boot(
        options,
        BootConfig {
            image: &image,
            initramfs: &initramfs,
            accel,
            kernel_arguments: &format!("xtask.marker={marker}"),
            shares: &shares,
            channels: Some(channels),
            display,
        },
    )?;
    Ok(BootingGuest {
        description: format!("Linux {} ({cpus}, {kind})", image.release),
        process,
        mounts,
        shares,
    })
}

fn boot(options: &Options, config: BootConfig<'_>) -> Result<GuestProcess> {
    let (console_host, console_guest) = socket_pair()?;
    let mut qemu = command_with_pdeathsig("qemu-system-x86_64");
    add_arguments(&mut qemu, options, &config, &console_guest);
    let BootConfig {
        channels, display, ..
    } = config;
    GuestProcess::start(qemu, (console_host, console_guest), channels, display)
        .context("failed to run QEMU")
}

fn add_arguments(
    qemu: &mut Command,
    options: &Options,
    config: &BootConfig<'_>,
    console: &UnixStream,
) {
    let memory = options.memory;
    qemu.args(["-nodefaults", "-no-user-config", "-display", "none"])
        .args(["-no-reboot", "-machine", "q35,memory-backend=ram"])
        // The guest's memory must be shareable, because virtiofsd maps it.
        .arg("-object")
        .arg(format!(
            "memory-backend-memfd,id=ram,size={memory}M,share=on"
        ))
        .args(["-m", &format!("{memory}M")])
        .args(config.accel.arguments(options));
    let icount = if options.icount { ICOUNT_BOOT } else { "" };
    qemu.arg("-kernel")
        .arg(&config.image.vmlinuz)
        .arg("-initrd")
        .arg(config.initramfs)
        .arg("-append")
        .arg(format!(
            // Panic on an oops, so that tests do not continue on a corrupted kernel.
            "console=ttyS0 quiet panic=-1 oops=panic {FAST_BOOT} {icount} {}",
            config.kernel_arguments
        ));
    qemu.arg("-chardev")
        .arg(format!("socket,id=console,fd={}", console.as_raw_fd()))
        .args(["-serial", "chardev:console", "-device", "virtio-serial-pci"]);
    let ports = config.channels.iter().flat_map(|channels| {
        [
            ("commands", &channels.commands),
            ("out", &channels.out),
            ("err", &channels.err),
        ]
    });
    for (name, fd) in ports {
        qemu.arg("-chardev")
            .arg(format!("socket,id={name},fd={}", fd.as_raw_fd()))
            .arg("-device")
            .arg(format!("virtserialport,chardev={name},name=xtask.{name}"));
    }
    // Add two single-queue NICs that are connected to each other, for tests that load `virtio_net`.
    for nic in ["nic0", "nic1"] {
        qemu.args(["-netdev", &format!("hubport,id={nic},hubid=0")])
            .args(["-device", &format!("virtio-net-pci,netdev={nic},romfile=")]);
    }
    if config.display.terminal {
        qemu.args(["-chardev", "stdio,id=terminal,signal=off"])
            .args(["-device", "virtconsole,chardev=terminal"]);
    }
    for VirtiofsShare { tag, socket, .. } in config.shares {
        qemu.arg("-chardev")
            .arg(format!("socket,id={tag},path={socket},abstract=on"))
            .arg("-device")
            .arg(format!("vhost-user-fs-pci,chardev={tag},tag={tag}"));
    }
}
