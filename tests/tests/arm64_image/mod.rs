//! Runs the arm64 container image in emulated guests. [`GUEST_SCRIPT`] contains the checks.

use std::{fs, process::Command, time::Duration};

use anyhow::{Result, ensure};
use overlay_tests::{
    image::{UnpackedImage, path_from_env},
    lab::command,
};

const GUEST_SCRIPT: &str = include_str!("guest.sh");
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Packs the guest's root file system `$0` and the current directory into one initramfs.
const PACK_INITRAMFS: &str = r#"set -o pipefail
    pack() { find "$@" | cpio --quiet --create --format=newc; }
    (cd "$0" && pack . ! -path ./vmlinuz ! -path './usr/lib/linux-image-*') > initramfs
    pack guest.sh image >> initramfs"#;

#[test]
#[ignore = "compiles for arm64 and emulates it: run with --long"]
fn agents_pass_encrypted_traffic_on_the_oldest_kernel() -> Result<()> {
    run_guest("OVERLAY_ARM64_OLDEST", "4 kB")
}

#[test]
#[ignore = "compiles for arm64 and emulates it: run with --long"]
fn agents_pass_encrypted_traffic_with_16_kib_pages() -> Result<()> {
    run_guest("OVERLAY_ARM64_16K", "16 kB")
}

fn run_guest(variable: &str, page_size: &str) -> Result<()> {
    let guest = path_from_env(variable)?;
    let image = UnpackedImage::from_env("OVERLAY_ARM64_IMAGE")?;
    fs::write(image.directory().join("guest.sh"), GUEST_SCRIPT)?;
    let mut pack = Command::new("bash");
    pack.args(["-ec", PACK_INITRAMFS]).arg(&guest);
    command::capture(pack.current_dir(image.directory()), TIMEOUT)?;

    let mut qemu = Command::new("qemu-system-aarch64");
    qemu.args(["-nodefaults", "-no-user-config", "-no-reboot", "-m", "2G"])
        .args(["-display", "none", "-serial", "stdio"])
        .args(["-machine", "virt", "-cpu", "neoverse-n1"])
        // The guest's clock counts instructions, so a slow host causes no timeouts in the agents.
        .args(["-icount", "shift=0,sleep=off"])
        .args(["-initrd", "initramfs", "-kernel"])
        .arg(guest.join("vmlinuz"))
        .args([
            "-append",
            "console=ttyAMA0 quiet panic=-1 oops=panic rdinit=/bin/busybox -- sh /guest.sh",
        ]);
    let console = command::capture(qemu.current_dir(image.directory()), TIMEOUT)?;
    println!("{console}");
    ensure!(
        console.contains(&format!("passed on aarch64 with pages of {page_size}")),
        "a check in the guest failed"
    );
    Ok(())
}
