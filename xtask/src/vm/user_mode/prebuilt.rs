//! Directories of prebuilt user-mode kernels. `cargo xtask kernel --out DIR` writes one, and `OVERLAY_KERNELS` selects one.
//!
//! Each kernel is two files: `linux-VERSION.tar.xz`, and `linux-VERSION.origin` with the hash of its recipe.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::cache::{MODULES, ORIGIN, PROGRAM};
use super::recipe::Recipe;
use crate::command;
use crate::vm::Kernel;

pub const VARIABLE: &str = "OVERLAY_KERNELS";

/// A directory of prebuilt kernels.
#[derive(Debug)]
pub struct Prebuilt(pub PathBuf);

/// Why a directory cannot supply a kernel.
#[derive(Debug, PartialEq, Eq)]
pub enum Unusable {
    Missing,
    OtherRecipe,
}

impl Prebuilt {
    /// The directory that [`VARIABLE`] selects, if the variable is set and not empty.
    pub fn from_environment() -> Result<Option<Self>> {
        let Some(directory) = std::env::var_os(VARIABLE).filter(|it| !it.is_empty()) else {
            return Ok(None);
        };
        let directory = PathBuf::from(directory);
        ensure!(
            directory.is_dir(),
            "{VARIABLE} is set to {}, which is not a directory: correct it, or unset it to build the kernels from source",
            directory.display()
        );
        Ok(Some(Self(directory)))
    }

    /// Checks that the directory has `kernel`, built by `recipe`.
    pub fn check(&self, kernel: Kernel, recipe: &Recipe) -> Result<(), Unusable> {
        let origin = fs::read_to_string(self.origin(kernel)).map_err(|_| Unusable::Missing)?;
        if !self.archive(kernel).is_file() {
            return Err(Unusable::Missing);
        }
        if !recipe.matches(&origin) {
            return Err(Unusable::OtherRecipe);
        }
        Ok(())
    }

    /// Fills the cache entry `entry` with `kernel`.
    pub fn unpack(&self, kernel: Kernel, entry: &Path) -> Result<()> {
        let archive = self.archive(kernel);
        let unpack = || {
            let mut tar = Command::new("tar");
            tar.args(["--extract", "--force-local", "--file"])
                .arg(&archive);
            command::capture(tar.arg("--directory").arg(entry))?;
            ensure!(
                command::succeeds(Command::new(entry.join(PROGRAM)).arg("--version")),
                "the kernel does not run on this machine"
            );
            Ok(fs::write(
                entry.join(ORIGIN),
                fs::read(self.origin(kernel))?,
            )?)
        };
        unpack().with_context(|| {
            format!(
                "cannot use {} (replace it, or unset {VARIABLE} to build the kernel from source)",
                archive.display()
            )
        })
    }

    /// Writes `kernel` from the cache entry `entry` into the directory, and returns the path of the archive.
    pub fn pack(&self, kernel: Kernel, entry: &Path) -> Result<PathBuf> {
        let (archive, origin) = (self.archive(kernel), self.origin(kernel));
        // The origin file is written last, so an interrupted run leaves no archive that `check` accepts.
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
        .args([PROGRAM, MODULES]);
        command::run(&mut tar)?;
        fs::copy(entry.join(ORIGIN), &origin)
            .with_context(|| format!("cannot write {}", origin.display()))?;
        Ok(archive)
    }

    fn archive(&self, kernel: Kernel) -> PathBuf {
        self.0.join(format!("linux-{kernel}.tar.xz"))
    }

    fn origin(&self, kernel: Kernel) -> PathBuf {
        self.0.join(format!("linux-{kernel}.origin"))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn root() -> &'static Path {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
    }

    #[test]
    fn a_packed_kernel_is_accepted_only_whole_and_for_its_own_recipe() {
        let scratch = std::env::temp_dir().join(format!("overlay-prebuilt-{}", std::process::id()));
        let [built, folder, unpacked] =
            ["built", "folder", "unpacked"].map(|name| scratch.join(name));
        for directory in [&built.join(MODULES), &folder, &unpacked] {
            fs::create_dir_all(directory).unwrap();
        }
        let kernel = Kernel::V6_12;
        let recipe = Recipe::read(root(), kernel).unwrap();
        let origin = recipe.origin("linux-source-6.12 1");
        symlink("/bin/true", built.join(PROGRAM)).unwrap();
        fs::write(built.join(ORIGIN), &origin).unwrap();

        let prebuilt = Prebuilt(folder);
        assert_eq!(prebuilt.check(kernel, &recipe), Err(Unusable::Missing));
        let archive = prebuilt.pack(kernel, &built).unwrap();
        assert_eq!(prebuilt.check(kernel, &recipe), Ok(()));
        assert_eq!(
            prebuilt.check(Kernel::V6_1, &recipe),
            Err(Unusable::Missing)
        );
        let changed = Recipe::read(root(), Kernel::Kasan).unwrap();
        assert_eq!(prebuilt.check(kernel, &changed), Err(Unusable::OtherRecipe));

        prebuilt.unpack(kernel, &unpacked).unwrap();
        assert_eq!(fs::read_to_string(unpacked.join(ORIGIN)).unwrap(), origin);
        assert!(unpacked.join(MODULES).is_dir());

        fs::write(&archive, "truncated").unwrap();
        let error = prebuilt.unpack(kernel, &unpacked).unwrap_err().to_string();
        assert!(
            error.contains("linux-6.12.tar.xz") && error.contains(VARIABLE),
            "{error}"
        );
        fs::remove_file(&archive).unwrap();
        assert_eq!(prebuilt.check(kernel, &recipe), Err(Unusable::Missing));
        fs::remove_dir_all(scratch).unwrap();
    }
}
