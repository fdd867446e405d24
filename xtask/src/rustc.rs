//! Describes a Rust compiler by its path and version.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

/// The oldest compiler that can build the BPF programs. Must match `rust-version` in
/// `overlay-ebpf/Cargo.toml`.
pub const MIN_RUST_VERSION: (u32, u32) = (1, 96);

/// A compiler that can build the BPF programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Toolchain {
    /// The path of the actual compiler binary, not of rustup's proxy.
    pub rustc: PathBuf,
    pub version: RustcVersion,
}

/// The fields of `rustc -vV` that determine whether a compiler is suitable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RustcVersion {
    /// The Rust version, such as `1.96.0`.
    pub release: String,
    /// The major version of the compiler's LLVM.
    pub llvm: u32,
}

impl RustcVersion {
    /// Parses the output of `rustc -vV`.
    pub fn parse(verbose: &str) -> Result<Self> {
        let field = |name: &str| {
            verbose
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
                .with_context(|| {
                    format!("the output of `rustc -vV` has no `{name}` line:\n{verbose}")
                })
        };
        let llvm = field("LLVM version")?;
        Ok(Self {
            release: field("release")?.to_owned(),
            llvm: llvm
                .split('.')
                .next()
                .and_then(|major| major.parse().ok())
                .with_context(|| format!("failed to parse the LLVM version `{llvm}`"))?,
        })
    }

    /// Whether this release is older than [`MIN_RUST_VERSION`].
    pub fn is_too_old(&self) -> bool {
        let mut numbers = self.release.split('.').map(|n| n.parse::<u32>().ok());
        match (numbers.next().flatten(), numbers.next().flatten()) {
            (Some(major), Some(minor)) => (major, minor) < MIN_RUST_VERSION,
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEBIAN_VERSION_OUTPUT: &str =
        "rustc 1.96.0 (ac68faa20 2026-05-25) (built from a source tarball)
binary: rustc
commit-hash: ac68faa20c58cbccd01ee7208bf3b6e93a7d7f96
commit-date: 2026-05-25
host: x86_64-unknown-linux-gnu
release: 1.96.0
LLVM version: 22.1.8
";

    #[test]
    fn rustc_version_output_yields_release_and_llvm_version() {
        let version = RustcVersion::parse(DEBIAN_VERSION_OUTPUT).expect("parses");
        assert_eq!((version.release.as_str(), version.llvm), ("1.96.0", 22));
        assert!(!version.is_too_old());
    }

    #[test]
    fn missing_llvm_version_is_an_error() {
        let error = RustcVersion::parse("release: 1.96.0\n").expect_err("no LLVM");
        assert!(error.to_string().contains("LLVM version"), "{error}");
    }

    #[test]
    fn rustc_releases_below_minimum_are_too_old() {
        let version = |release: &str| RustcVersion {
            release: release.to_owned(),
            llvm: 22,
        };
        assert!(version("1.95.1").is_too_old());
        assert!(!version("1.96.0").is_too_old());
        assert!(!version("1.100.1").is_too_old());
        assert!(!version("1.98.0-nightly").is_too_old());
        assert!(!version("2.0.0").is_too_old());
        assert!(version("unknown").is_too_old());
    }
}
