//! Defines the guest kernel versions, and downloads Debian's builds of them.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, bail};

use crate::atomic::write_if_changed;
use crate::workspace::Workspace;
use crate::{command, mirror, tools, ui};

/// A kernel version that a guest can run. The versions cover the oldest supported kernel, the
/// current stable Debian kernel, and the next Debian kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Kernel {
    /// Debian 12
    #[value(name = "6.1")]
    V6_1,
    /// Debian 12 backports, Debian 13
    #[value(name = "6.12")]
    V6_12,
    /// Debian unstable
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
}

impl Kernel {
    /// The kernels of stable Debian releases, oldest first.
    pub const ALL: [Self; 2] = [Self::V6_1, Self::V6_12];

    /// Returns the name used on the command line and in messages.
    pub fn version(self) -> &'static str {
        match self {
            Self::V6_1 => "6.1",
            Self::V6_12 => "6.12",
            Self::Newest => "newest",
            Self::Kasan => "kasan",
            Self::NoBtf => "no-btf",
            Self::Ipvs => "ipvs",
            Self::Native => "native",
        }
    }

    /// Returns the version that follows `linux-image-` and `linux-source-` in Debian's package
    /// names. An empty string matches any version.
    pub(super) fn package_suffix(self) -> &'static str {
        match self {
            Self::Newest | Self::Ipvs | Self::Native => "",
            Self::Kasan | Self::NoBtf => Self::V6_12.version(),
            stable => stable.version(),
        }
    }

    /// Returns the Debian suites that provide this kernel, in order of preference.
    pub(super) fn suites(self) -> &'static [&'static str] {
        match self {
            Self::V6_1 => &["bookworm"],
            Self::V6_12 | Self::Kasan | Self::NoBtf => &["bookworm-backports", "trixie"],
            Self::Newest | Self::Ipvs | Self::Native => &["sid"],
        }
    }
}

impl fmt::Display for Kernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.version())
    }
}

/// An unpacked Debian kernel in the shared cache.
#[derive(Debug, Clone)]
pub struct KernelImage {
    /// The kernel release, as printed by `uname -r`.
    pub release: String,
    /// The path of the bootable kernel image.
    pub vmlinuz: PathBuf,
    /// The directory that the guest mounts at `/lib/modules/RELEASE`.
    pub modules: PathBuf,
}

/// Returns Debian's build of `kernel`, downloading it into the shared cache on first use. The
/// download does not require root.
pub fn fetch(workspace: &Workspace, kernel: Kernel) -> Result<KernelImage> {
    const PACKAGE: &str = "linux-image-cloud-amd64";
    if !cfg!(target_arch = "x86_64") {
        bail!(
            "the test VM runs only on x86_64, but this machine is {}",
            std::env::consts::ARCH
        );
    }
    if matches!(
        kernel,
        Kernel::Kasan | Kernel::NoBtf | Kernel::Ipvs | Kernel::Native
    ) {
        bail!(
            "QEMU cannot run the kernel `{kernel}`, which exists only as user-mode Linux: use \
             `cargo xtask vm --user-mode`, or select only tests that run in user-mode Linux"
        );
    }
    tools::ensure(workspace, tools::QEMU_TOOLS)?;
    let newest = match kernel {
        Kernel::Newest => newest_version(workspace, PACKAGE)?,
        _ => String::new(),
    };
    let mut cache_key = [&[PACKAGE], kernel.suites()].concat();
    cache_key.extend((!newest.is_empty()).then_some(newest.as_str()));
    let kind = format!("linux-{kernel}");
    let dir = workspace.store.get_or_create(&kind, &cache_key, |dir| {
        let _timed = ui::timed(format_args!(
            "fetching Linux {kernel} for the test VM (Debian {})",
            kernel.suites().join(" or ")
        ));
        let download = dir.join("apt");
        let found = mirror::download(
            kernel.suites(),
            PACKAGE,
            &format!("linux-image-{}", kernel.package_suffix()),
            &download,
        )?;
        ui::note(format_args!("{} {}", found.package, found.version));
        for deb in found.dependencies.iter().chain([&found.deb]) {
            command::run(Command::new("dpkg-deb").arg("-x").arg(deb).arg(dir))
                .with_context(|| format!("failed to unpack {}", deb.display()))?;
        }
        // From Debian 13 on, the modules are in `/usr/lib` instead of `/lib`.
        if !dir.join("lib").exists() {
            fs::rename(dir.join("usr/lib"), dir.join("lib"))
                .context("failed to move the modules")?;
        }
        let image = find_image(dir).with_context(|| {
            format!(
                "{} does not contain a kernel with modules",
                found.deb.display()
            )
        })?;
        // Installing the package would run `depmod`, but it was only unpacked.
        command::run(
            Command::new(command::find_program("depmod").unwrap_or("depmod".into()))
                .arg("-b")
                .arg(dir)
                .arg(&image.release),
        )?;
        for unneeded in [&download, &dir.join("usr")] {
            fs::remove_dir_all(unneeded)
                .with_context(|| format!("failed to remove {}", unneeded.display()))?;
        }
        Ok(())
    })?;
    find_image(&dir).with_context(|| format!("failed to find the kernel in {}", dir.display()))
}

/// The current version of Debian unstable's kernel. The mirror is queried once per process, so all
/// guests of a run boot the same kernel. If the mirror is unreachable, this is the result of the
/// last successful query.
fn newest_version(workspace: &Workspace, package: &str) -> Result<String> {
    static VERSION: OnceLock<String> = OnceLock::new();
    if let Some(version) = VERSION.get() {
        return Ok(version.clone());
    }
    let last = workspace.store.root().join("linux-newest.version");
    let version =
        match mirror::newest_version(Kernel::Newest.suites(), package, &workspace.cache_dir()) {
            Ok(version) => {
                write_if_changed(&last, version.as_bytes())?;
                version
            }
            Err(error) => {
                let Ok(version) = fs::read_to_string(&last) else {
                    return Err(error);
                };
                ui::warn(format_args!(
                    "using {version}, because the check for a newer kernel failed: {error:#}"
                ));
                version
            }
        };
    Ok(VERSION.get_or_init(|| version).clone())
}

fn find_image(dir: &std::path::Path) -> Option<KernelImage> {
    let mut releases = fs::read_dir(dir.join("lib/modules")).ok()?;
    let release = releases.next()?.ok()?.file_name().into_string().ok()?;
    let modules = dir.join("lib/modules").join(&release);
    let candidates = [
        dir.join(format!("boot/vmlinuz-{release}")),
        modules.join("vmlinuz"),
    ];
    let vmlinuz = candidates.into_iter().find(|path| path.exists())?;
    Some(KernelImage {
        modules,
        vmlinuz,
        release,
    })
}

/// The build of a kernel that a guest runs, which also determines how the guest is virtualized.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flavour {
    /// Debian's binary kernel, running in QEMU.
    Debian,
    /// User-mode Linux, which is built from Debian's source and runs as an ordinary process.
    UserMode,
}

impl Flavour {
    /// Returns the host tools that are needed to run a guest of this flavour.
    pub fn required_tools(self) -> &'static [tools::Tool] {
        match self {
            Self::Debian => tools::QEMU_TOOLS,
            Self::UserMode => tools::USER_MODE_TOOLS,
        }
    }
}
