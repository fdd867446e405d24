//! Prepares the inputs of the container image tests: the image for this machine, and the arm64 image
//! with the guests that run it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::atomic::create_dir_atomically;
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{command, dist, rootfs, tools, ui};

/// The arm64 guests, as environment variable, Debian suite and kernel package. The first has the
/// oldest supported BPF JIT compiler, and the second has pages of 16 KiB.
const ARM64_GUESTS: [(&str, &str, &str); 2] = [
    (
        "OVERLAY_ARM64_OLDEST",
        "bookworm",
        "linux-image-cloud-arm64",
    ),
    ("OVERLAY_ARM64_16K", "trixie", "linux-image-arm64-16k"),
];
const GUEST_PACKAGES: [&str; 4] = ["busybox-static", "iproute2", "kmod", "tcpdump"];

/// The kernel modules that a guest keeps, as path prefixes. A guest holds all of its files in
/// memory.
const GUEST_MODULES: [&str; 6] = [
    "arch/",
    "crypto/",
    "drivers/net/veth.",
    "drivers/net/vxlan/",
    "lib/",
    "net/",
];

/// Builds the image from the existing debug binaries. Returns its path with the environment variable
/// that passes it to tests.
pub fn prepare_native(workspace: &Workspace) -> Result<(&'static str, PathBuf)> {
    let overlay = workspace.overlay_binary(false);
    let programs = overlay
        .parent()
        .context("the path of the binary has no parent directory")?;
    let image = build_image(workspace, Target::native()?, programs, "native-image")?;
    Ok(("OVERLAY_IMAGE", image))
}

/// Compiles the binaries for arm64, builds their image, and fetches the guests. Returns each path
/// with the environment variable that passes it to tests.
pub fn prepare_arm64(workspace: &Workspace) -> Result<Vec<(&'static str, PathBuf)>> {
    tools::ensure(workspace, tools::ARM64_GUEST_TOOLS)?;
    let target = Target::Aarch64;
    let programs = dist::build_debug(workspace, target)?;
    let image = build_image(workspace, target, &programs, "arm64-image")?;
    let mut all = vec![("OVERLAY_ARM64_IMAGE", image)];
    for (variable, suite, kernel) in ARM64_GUESTS {
        let packages = [&[kernel], &GUEST_PACKAGES[..]].concat();
        let finish = |root: &Path, _: &[PathBuf]| prepare_kernel(root);
        let root = rootfs::fetch(workspace, "guest", suite, target, &packages, finish)?;
        all.push((variable, root));
    }
    Ok(all)
}

fn build_image(
    workspace: &Workspace,
    target: Target,
    programs: &Path,
    directory: &str,
) -> Result<PathBuf> {
    let _timed = ui::timed(format_args!("building the {} image", target.linux_arch()));
    let out = workspace.cache_dir().join(directory);
    create_dir_atomically(&out, |_| Ok(()))?;
    dist::build_test_image(workspace, target, programs, &out)
}

/// Moves the kernel to `/vmlinuz`, removes the modules that the guest does not need, and indexes
/// the others.
fn prepare_kernel(root: &Path) -> Result<()> {
    let mut releases = fs::read_dir(root.join("usr/lib/modules"))?;
    let release = releases.next().context("the kernel has no modules")??;
    let mut find = Command::new("find");
    find.current_dir(release.path().join("kernel"));
    find.args([".", "-type", "f"]);
    for prefix in GUEST_MODULES {
        find.args(["!", "-path", &format!("./{prefix}*")]);
    }
    command::run(find.arg("-delete"))?;
    let release = release.file_name();
    let kernel = root.join(format!("boot/vmlinuz-{}", release.display()));
    fs::rename(&kernel, root.join("vmlinuz"))
        .with_context(|| format!("failed to move {}", kernel.display()))?;
    let depmod = command::find_program("depmod").context("depmod is not installed")?;
    command::capture(Command::new(depmod).arg("-b").arg(root).arg(release)).map(drop)
}
