//! Describes a Rust compiler by its path and version.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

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
}
