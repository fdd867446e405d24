//! Selects the Rust compiler that builds the BPF programs.
//!
//! The build needs the source of `core` (for `-Zbuild-std`) and a `bpf-linker` with the compiler's
//! LLVM version. A machine's default toolchain often has neither.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::rustc::{RustcVersion, Toolchain};
use crate::workspace::Workspace;
use crate::{apt, bpf_linker, command, ui};

/// The oldest compiler that can build the workspace. Must match `rust-version` in the root
/// `Cargo.toml`.
const MIN_RUST_VERSION: (u32, u32) = (1, 95);

/// The path of Debian's compiler, which [`DEBIAN_PACKAGES`] installs along with the standard
/// library source.
const DEBIAN_RUSTC: &str = "/usr/bin/rustc";
const DEBIAN_PACKAGES: &[&[&str]] = &[&["rustc-web"], &["rust-web-src"]];

impl RustcVersion {
    fn is_too_old(&self) -> bool {
        let mut numbers = self.release.split('.').map(|n| n.parse::<u32>().ok());
        match (numbers.next().flatten(), numbers.next().flatten()) {
            (Some(major), Some(minor)) => (major, minor) < MIN_RUST_VERSION,
            _ => true,
        }
    }
}

/// Returns a compiler that can build the BPF programs. Installs Debian's compiler if no installed
/// one is suitable.
pub fn ensure(workspace: &Workspace) -> Result<Toolchain> {
    let mut rejected = Vec::new();
    if let Some(toolchain) = find_usable(candidates(), workspace, &mut rejected) {
        return Ok(toolchain);
    }
    let lock = workspace.lock()?;
    ui::step("no installed Rust toolchain can build BPF programs; installing Debian's toolchain");
    for reason in &rejected {
        ui::note(reason);
    }
    let remedy = "install one of the following:\n  - the rust-src component (`rustup component add \
         rust-src`) and a bpf-linker that uses the same LLVM version as that toolchain\n  - the \
         Debian packages rustc-web and rust-web-src";
    apt::install(DEBIAN_PACKAGES).with_context(|| {
        format!(
            "building BPF programs requires a Rust toolchain with the standard library source; \
             {remedy}"
        )
    })?;
    let debian = |rejected: &mut Vec<String>| {
        rejected.clear();
        find_usable(vec![DEBIAN_RUSTC.into()], workspace, rejected)
    };
    let mut found = debian(&mut rejected);
    if found.is_none() {
        // Outdated apt lists offer only the compiler of the original Debian release. Its updates
        // may have a newer one.
        ui::note(format_args!(
            "{}; checking for a newer toolchain",
            rejected.join("; ")
        ));
        apt::upgrade(DEBIAN_PACKAGES).context(remedy)?;
        found = debian(&mut rejected);
    }
    drop(lock);
    found.with_context(|| {
        format!(
            "Debian's Rust toolchain is installed but cannot build the BPF programs: {}; {remedy}",
            rejected.join("; ")
        )
    })
}

fn find_usable(
    candidates: Vec<PathBuf>,
    workspace: &Workspace,
    rejected: &mut Vec<String>,
) -> Option<Toolchain> {
    candidates
        .into_iter()
        .find_map(|rustc| match check_compiler(&rustc, workspace) {
            Ok(toolchain) => Some(toolchain),
            Err(reason) => {
                rejected.push(format!("{}: {reason:#}", rustc.display()));
                None
            }
        })
}

/// Lists the installed compilers in order of preference: the default one, rustup's toolchains, then
/// Debian's.
fn candidates() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut add = |mut rustc: Command| {
        if let Ok(sysroot) = command::capture(rustc.args(["--print", "sysroot"])) {
            let rustc = Path::new(sysroot.trim()).join("bin").join("rustc");
            if !found.contains(&rustc) {
                found.push(rustc);
            }
        }
    };
    add(Command::new("rustc"));
    if let Ok(list) = command::capture(Command::new("rustup").args(["toolchain", "list"])) {
        for toolchain in list.lines().filter_map(|line| line.split(' ').next()) {
            let mut rustc = Command::new("rustup");
            rustc.args(["run", toolchain, "rustc"]);
            add(rustc);
        }
    }
    add(Command::new(DEBIAN_RUSTC));
    found
}

/// Checks that `rustc` can build the BPF programs. The error explains why it cannot.
fn check_compiler(rustc: &Path, workspace: &Workspace) -> Result<Toolchain> {
    let version = RustcVersion::parse(&command::capture(Command::new(rustc).arg("-vV"))?)?;
    if version.is_too_old() {
        let (major, minor) = MIN_RUST_VERSION;
        bail!(
            "Rust {} is older than {major}.{minor}, the minimum version for this workspace",
            version.release
        );
    }
    let sysroot = command::capture(Command::new(rustc).args(["--print", "sysroot"]))?;
    let library = Path::new(sysroot.trim()).join("lib/rustlib/src/rust/library");
    if !library.join("core").is_dir() {
        bail!(
            "the standard library source (component rust-src) is missing from {}",
            library.display()
        );
    }
    bpf_linker::check_obtainable(workspace, version.llvm)?;
    Ok(Toolchain {
        rustc: rustc.to_owned(),
        version,
    })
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
        assert!(version("1.94.1").is_too_old());
        assert!(!version("1.95.0").is_too_old());
        assert!(!version("1.98.0-nightly").is_too_old());
        assert!(!version("2.0.0").is_too_old());
        assert!(version("unknown").is_too_old());
    }
}
