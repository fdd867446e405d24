//! The build inputs ("recipe") of a user-mode Linux kernel, and the origin file that records which
//! inputs a kernel was built from.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

use crate::vm::Kernel;

/// The inputs of a kernel build, in addition to Debian's source package.
#[derive(Debug)]
pub struct Recipe {
    /// The kernel configuration options to apply on top of `allnoconfig`.
    pub config: Vec<u8>,
    pub patch: PathBuf,
    /// The hash of the configuration options and the patch, which is the kernel's cache key.
    pub digest: String,
}

impl Recipe {
    /// Reads the recipe from the repository at `root`.
    pub fn read(root: &Path, kernel: Kernel) -> Result<Self> {
        let directory = root.join("xtask/user-mode-linux");
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read(&path).with_context(|| format!("failed to read {}", path.display()))
        };
        let mut config = read("kernel.config")?;
        let patch = match kernel {
            Kernel::Newest => {
                config.extend(read("newest.config")?);
                "newest.patch"
            }
            Kernel::Kasan => {
                config.extend(read("kasan.config")?);
                "kernel.patch"
            }
            _ => "kernel.patch",
        };
        let mut hash = Sha256::new();
        hash.update(Sha256::digest(&config));
        hash.update(Sha256::digest(read(patch)?));
        Ok(Self {
            config,
            patch: directory.join(patch),
            digest: HEXLOWER.encode(&hash.finalize()),
        })
    }

    /// The text of the origin file for a kernel that this recipe built from `source`, a package
    /// name and version.
    pub fn origin(&self, source: &str) -> String {
        format!("source {source}\nrecipe {}\n", self.digest)
    }

    /// Whether the text of an origin file has this recipe's hash.
    pub fn matches(&self, origin: &str) -> bool {
        let mut lines = origin.lines();
        lines.any(|line| line.strip_prefix("recipe ") == Some(&self.digest))
    }
}
