//! Directories of prebuilt user-mode kernels. `cargo xtask kernel --out DIR` writes such a
//! directory, and `OVERLAY_KERNELS` selects it.
//!
//! Each kernel is two files: `linux-VERSION.tar.xz`, and `linux-VERSION.origin` with the hash of
//! the kernel's configuration options and patch.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::layout::{KERNEL_FILE, MODULES_DIR, ORIGIN_FILE};
use super::recipe::Recipe;
use crate::command;
use crate::vm::Kernel;

pub const PREBUILT_DIR_ENV: &str = "OVERLAY_KERNELS";

/// A directory of prebuilt kernels.
#[derive(Debug)]
pub struct PrebuiltDir(pub PathBuf);

/// Why a directory cannot supply a kernel.
#[derive(Debug, PartialEq, Eq)]
pub enum PrebuiltError {
    Missing,
    RecipeMismatch,
}

impl PrebuiltDir {
    /// The directory that [`PREBUILT_DIR_ENV`] selects, if the variable is set and not empty.
    pub fn from_environment() -> Result<Option<Self>> {
        let Some(directory) = std::env::var_os(PREBUILT_DIR_ENV).filter(|it| !it.is_empty()) else {
            return Ok(None);
        };
        let directory = PathBuf::from(directory);
        ensure!(
            directory.is_dir(),
            "{PREBUILT_DIR_ENV} is set to {}, which is not a directory: correct it, or unset it to build the kernels from source",
            directory.display()
        );
        Ok(Some(Self(directory)))
    }

    /// Checks that the directory contains `kernel` and that it was built from `recipe`.
    pub fn check(&self, kernel: Kernel, recipe: &Recipe) -> Result<(), PrebuiltError> {
        let origin =
            fs::read_to_string(self.origin_path(kernel)).map_err(|_| PrebuiltError::Missing)?;
        if !self.archive_path(kernel).is_file() {
            return Err(PrebuiltError::Missing);
        }
        if !recipe.matches(&origin) {
            return Err(PrebuiltError::RecipeMismatch);
        }
        Ok(())
    }

    /// Fills the cache entry `entry` with `kernel`.
    pub fn unpack(&self, kernel: Kernel, entry: &Path) -> Result<()> {
        let archive = self.archive_path(kernel);
        let unpack = || {
            let mut tar = Command::new("tar");
            tar.args(["--extract", "--force-local", "--file"])
                .arg(&archive);
            command::capture(tar.arg("--directory").arg(entry))?;
            ensure!(
                command::succeeds(Command::new(entry.join(KERNEL_FILE)).arg("--version")),
                "the kernel does not run on this machine"
            );
            Ok(fs::write(
                entry.join(ORIGIN_FILE),
                fs::read(self.origin_path(kernel))?,
            )?)
        };
        unpack().with_context(|| {
            format!(
                "cannot use {} (replace it, or unset {PREBUILT_DIR_ENV} to build the kernel from source)",
                archive.display()
            )
        })
    }

    /// Writes `kernel` from the cache entry `entry` into the directory, and returns the path of the
    /// archive.
    pub fn pack(&self, kernel: Kernel, entry: &Path) -> Result<PathBuf> {
        let (archive, origin) = (self.archive_path(kernel), self.origin_path(kernel));
        // The origin file is written last, so an interrupted run leaves no archive that `check`
        // accepts.
        if origin.exists() {
            fs::remove_file(&origin)
                .with_context(|| format!("cannot replace {}", origin.display()))?;
        }
        let mut tar = Command::new("tar");
        // These options make the archive reproducible.
        tar.args([
            "--create",
            "--sort=name",
            "--mtime=@0",
            "--owner=0",
            "--group=0",
        ])
        .args(["--use-compress-program=xz -9e", "--force-local", "--file"])
        .arg(&archive)
        .arg("--directory")
        .arg(entry)
        .args([KERNEL_FILE, MODULES_DIR]);
        command::run(&mut tar)?;
        fs::copy(entry.join(ORIGIN_FILE), &origin)
            .with_context(|| format!("cannot write {}", origin.display()))?;
        Ok(archive)
    }

    fn archive_path(&self, kernel: Kernel) -> PathBuf {
        self.0.join(format!("linux-{kernel}.tar.xz"))
    }

    fn origin_path(&self, kernel: Kernel) -> PathBuf {
        self.0.join(format!("linux-{kernel}.origin"))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::workspace::root_in_tests;

    #[test]
    fn prebuilt_kernel_must_be_complete_and_match_recipe() {
        if command::find_program("xz").is_none() {
            return println!("SKIPPED: xz is not installed");
        }
        let scratch = std::env::temp_dir().join(format!("overlay-prebuilt-{}", std::process::id()));
        let [built, folder, unpacked] =
            ["built", "folder", "unpacked"].map(|name| scratch.join(name));
        for directory in [&built.join(MODULES_DIR), &folder, &unpacked] {
            fs::create_dir_all(directory).unwrap();
        }
        let kernel = Kernel::V6_12;
        let recipe = Recipe::read(&root_in_tests(), kernel).unwrap();
        let origin = recipe.origin("linux-source-6.12 1");
        symlink("/bin/true", built.join(KERNEL_FILE)).unwrap();
        fs::write(built.join(ORIGIN_FILE), &origin).unwrap();

        let prebuilt = PrebuiltDir(folder);
        assert_eq!(prebuilt.check(kernel, &recipe), Err(PrebuiltError::Missing));
        let archive = prebuilt.pack(kernel, &built).unwrap();
        assert_eq!(prebuilt.check(kernel, &recipe), Ok(()));
        assert_eq!(
            prebuilt.check(Kernel::V6_1, &recipe),
            Err(PrebuiltError::Missing)
        );
        let changed = Recipe::read(&root_in_tests(), Kernel::Kasan).unwrap();
        assert_eq!(
            prebuilt.check(kernel, &changed),
            Err(PrebuiltError::RecipeMismatch)
        );

        prebuilt.unpack(kernel, &unpacked).unwrap();
        assert_eq!(
            fs::read_to_string(unpacked.join(ORIGIN_FILE)).unwrap(),
            origin
        );
        assert!(unpacked.join(MODULES_DIR).is_dir());

        fs::write(&archive, "truncated").unwrap();
        let error = prebuilt.unpack(kernel, &unpacked).unwrap_err().to_string();
        assert!(
            error.contains("linux-6.12.tar.xz") && error.contains(PREBUILT_DIR_ENV),
            "{error}"
        );
        fs::remove_file(&archive).unwrap();
        assert_eq!(prebuilt.check(kernel, &recipe), Err(PrebuiltError::Missing));
        fs::remove_dir_all(scratch).unwrap();
    }
}
