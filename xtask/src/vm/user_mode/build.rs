//! Builds user-mode Linux from Debian's kernel source package.

use std::fmt;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::{Context as _, Result};

use super::layout::{KERNEL_FILE, MODULES_DIR};
use super::recipe::Recipe;
use crate::atomic::create_dir_atomically;
use crate::vm::Kernel;
use crate::workspace::Workspace;
use crate::{command, mirror, tools, ui};

/// The context of an error in which a source package rejects the recipe's patches, or does not compile
/// with them.
#[derive(Debug)]
pub struct OutdatedRecipe(String);

impl fmt::Display for OutdatedRecipe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the patches in xtask/user-mode-linux need an update for {}",
            self.0
        )
    }
}

/// Builds the kernel and its modules into the cache entry `entry`. Returns the name and version of
/// the source package.
pub fn compile(
    workspace: &Workspace,
    kernel: Kernel,
    recipe: &Recipe,
    entry: &Path,
) -> Result<String> {
    tools::ensure(workspace, tools::KERNEL_BUILD_TOOLS)?;
    let _timed = ui::timed(format_args!(
        "building user-mode Linux {kernel} into the cache (seven to twelve minutes on two cores, twice that with KASAN)"
    ));
    // Build outside the clone, because its path may contain a space, which the kernel's build
    // system rejects.
    let scratch = entry.join("build");
    let mut package = String::new();
    create_dir_atomically(&scratch, |dir| {
        let found = mirror::download(
            kernel.suites(),
            "linux-source",
            &format!("linux-source-{}", kernel.package_suffix()),
            &dir.join("apt"),
        )?;
        package = format!("{} {}", found.package, found.version);
        ui::note(&package);
        command::run(Command::new("dpkg-deb").arg("-x").arg(&found.deb).arg(dir))?;
        let archive = dir.join(format!("usr/src/{}.tar.xz", found.package));
        let mut tar = Command::new("tar");
        tar.arg("-xf").arg(&archive).arg("-C").arg(dir);
        command::run(&mut tar)?;
        let source = dir.join(&found.package);
        for file in &recipe.patches {
            let mut patch = Command::new("patch");
            patch
                .args(["-p1", "--silent", "--force", "--input"])
                .arg(file);
            command::run(patch.current_dir(&source))
                .with_context(|| OutdatedRecipe(package.clone()))?;
        }
        let make = || {
            let mut make = Command::new("make");
            make.arg("--silent")
                .arg("-C")
                .arg(&source)
                .arg("ARCH=um")
                .env("LC_ALL", "C")
                // Fixed build metadata makes the kernel binary reproducible.
                .env("KBUILD_BUILD_TIMESTAMP", "1970-01-01")
                .env("KBUILD_BUILD_USER", "overlay")
                .env("KBUILD_BUILD_HOST", "overlay");
            make
        };
        let config = dir.join("config");
        fs::write(&config, &recipe.config)
            .context("failed to write the kernel configuration options")?;
        let mut all_config = std::ffi::OsString::from("KCONFIG_ALLCONFIG=");
        all_config.push(&config);
        command::run(make().arg(all_config).arg("allnoconfig"))?;
        let jobs = thread::available_parallelism().map_or(1, usize::from);
        command::capture(make().arg(format!("-j{jobs}")).args(["linux", "modules"])).map_err(
            |error| match is_resource_shortage(&error.to_string()) {
                true => error.context("the kernel build needs more disk space or memory"),
                false => error.context(OutdatedRecipe(package.clone())),
            },
        )?;
        let (built, program) = (source.join("linux"), entry.join(KERNEL_FILE));
        if kernel == Kernel::Kasan {
            // Keep the debug information, which maps the addresses in a KASAN report to source
            // lines.
            fs::copy(&built, &program)
                .with_context(|| format!("failed to copy {}", built.display()))?;
        } else {
            let mut strip = Command::new("strip");
            // `perf` on the host needs the symbols to profile a benchmark.
            strip.args((kernel == Kernel::Native).then_some("--strip-debug"));
            command::run(strip.arg("-o").arg(&program).arg(&built))?;
        }
        install_modules(&mut make(), dir, &entry.join(MODULES_DIR))
    })?;
    // The build tree takes two gigabytes and is not needed afterwards.
    fs::remove_dir_all(&scratch)
        .with_context(|| format!("failed to remove {}", scratch.display()))?;
    Ok(package)
}

/// Whether the error output of `make` blames this machine instead of the source.
fn is_resource_shortage(output: &str) -> bool {
    let signs = [
        "No space left on device",
        "Disk quota exceeded",
        "Cannot allocate memory",
        "out of memory",
        "Killed",
    ];
    signs.iter().any(|it| output.contains(it))
}

/// Installs the kernel modules into `modules`, the directory that the guest mounts at
/// `/lib/modules/RELEASE`.
fn install_modules(make: &mut Command, scratch: &Path, modules: &Path) -> Result<()> {
    let root = scratch.join("installed");
    let mut path = std::ffi::OsString::from("INSTALL_MOD_PATH=");
    path.push(&root);
    command::run(
        make.args(["INSTALL_MOD_STRIP=1", "modules_install"])
            .arg(path),
    )?;
    let releases = root.join("lib/modules");
    let release = fs::read_dir(&releases)
        .with_context(|| format!("failed to read {}", releases.display()))?
        .next()
        .context("the kernel has no modules")??
        .path();
    for link in ["build", "source"] {
        // Only some kernel versions create these symlinks into the build tree.
        let _absent = fs::remove_file(release.join(link));
    }
    fs::rename(&release, modules).with_context(|| format!("failed to move {}", release.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_not_an_outdated_patch() {
        let full = "a.c:9:1: fatal error: error writing to /tmp/cc.s: No space left on device";
        assert!(is_resource_shortage(full));
        assert!(is_resource_shortage(
            "gcc: fatal error: Killed signal terminated program cc1"
        ));
        assert!(!is_resource_shortage(
            "a.c:9:1: error: implicit declaration of function 'f'"
        ));
    }
}
