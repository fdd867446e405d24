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
    pub patches: Vec<PathBuf>,
    /// The hash of the configuration options and the patches, which is the kernel's cache key.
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
        let (configs, patches): (&[&str], &[&str]) = match kernel {
            Kernel::V6_1 => (&[], &["kernel.patch"]),
            Kernel::V6_12 => (&["6.12.config"], &["kernel.patch", "6.12.patch"]),
            Kernel::Kasan => (
                &["6.12.config", "kasan.config"],
                &["kernel.patch", "6.12.patch"],
            ),
            Kernel::NoBtf => (
                &["6.12.config", "no-btf.config"],
                &["kernel.patch", "6.12.patch"],
            ),
            Kernel::Newest => (&["newest.config"], &["newest.patch"]),
            Kernel::Ipvs => (&["newest.config", "ipvs.config"], &["newest.patch"]),
            Kernel::Native => (
                &["newest.config", "native.config"],
                &["newest.patch", "native.patch"],
            ),
        };
        let mut config = read("kernel.config")?;
        for name in configs {
            config.extend(read(name)?);
        }
        let mut hash = Sha256::new();
        hash.update(Sha256::digest(&config));
        for name in patches {
            hash.update(Sha256::digest(read(name)?));
        }
        Ok(Self {
            config,
            patches: patches.iter().map(|name| directory.join(name)).collect(),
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
