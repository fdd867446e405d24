//! The kernels of guests, and Debian's own builds of them.

use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, bail};

use crate::workspace::{Workspace, write_if_changed};
use crate::{command, mirror, setup, ui};

/// A kernel that a guest can run: the oldest supported one, the one that Debian's stable releases run today, and the one that
/// they run next.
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
}

impl Kernel {
    /// Those of stable releases, oldest first.
    pub const ALL: [Self; 2] = [Self::V6_1, Self::V6_12];

    /// Version as people write it.
    pub fn version(self) -> &'static str {
        match self {
            Self::V6_1 => "6.1",
            Self::V6_12 => "6.12",
            Self::Newest => "newest",
            Self::Kasan => "kasan",
        }
    }

    /// How the names of its packages go on after `linux-image-` and `linux-source-`.
    pub(super) fn package_suffix(self) -> &'static str {
        match self {
            Self::Newest => "",
            Self::Kasan => Self::V6_12.version(),
            stable => stable.version(),
        }
    }

    /// Debian suites that carry it, in order of preference.
    pub(super) fn suites(self) -> &'static [&'static str] {
        match self {
            Self::V6_1 => &["bookworm"],
            Self::V6_12 | Self::Kasan => &["bookworm-backports", "trixie"],
            Self::Newest => &["sid"],
        }
    }
}

impl fmt::Display for Kernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.version())
    }
}

/// A kernel on disk.
#[derive(Debug, Clone)]
pub struct KernelImage {
    /// `uname -r`.
    pub release: String,
    /// The kernel itself.
    pub vmlinuz: PathBuf,
    /// Its modules, what `/lib/modules/RELEASE` is to be.
    pub modules: PathBuf,
}

/// Fetches a kernel, if it is not there yet. Needs no root.
pub fn fetch(workspace: &Workspace, kernel: Kernel) -> Result<KernelImage> {
    const PACKAGE: &str = "linux-image-cloud-amd64";
    if !cfg!(target_arch = "x86_64") {
        bail!(
            "the test VM runs only on x86_64, but this machine is {}",
            std::env::consts::ARCH
        );
    }
    if kernel == Kernel::Kasan {
        bail!(
            "QEMU cannot run the kernel `kasan`, which exists only as user-mode Linux: use \
             `cargo xtask vm --user-mode`, or select only tests that run in user-mode Linux"
        );
    }
    setup::ensure(workspace, setup::QEMU_TOOLS)?;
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
        // From Debian 13 on, modules are below /usr.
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
        // A package's installation does this; ours is only unpacked.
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

/// The current version of Debian unstable's kernel. The mirror is queried once per process, so all guests of a run boot
/// the same kernel. If the mirror is unreachable, this is the result of the last successful query.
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

/// Which build of a kernel a guest runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flavour {
    /// Debian's own, in QEMU.
    Debian,
    /// User-mode Linux, built from Debian's source: an ordinary process.
    UserMode,
}

impl Flavour {
    /// What its guests need on this machine.
    pub fn required_tools(self) -> &'static [setup::Tool] {
        match self {
            Self::Debian => setup::QEMU_TOOLS,
            Self::UserMode => setup::USER_MODE_TOOLS,
        }
    }
}
