//! Finds or builds a `bpf-linker` that can read the compiler's LLVM bitcode.
//!
//! A linker in `PATH` is used if it has the same major LLVM version as the compiler. Otherwise a
//! linker is built and cached for all clones on this machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::rustc::Toolchain;
use crate::workspace::Workspace;
use crate::{apt, command, ui, user};

/// The `bpf-linker` release that is known to work. If the compiler's LLVM is outside
/// [`SUPPORTED_LLVM_VERSIONS`], the newest release is built instead.
const PINNED_VERSION: &str = "0.13.0";
const SUPPORTED_LLVM_VERSIONS: std::ops::RangeInclusive<u32> = 21..=23;

/// The name prefix of the linker's entries in the shared cache.
const STORE_KIND: &str = "bpf-linker";

/// Returns a linker with the same LLVM version as `rust`, building one if necessary.
pub fn ensure(workspace: &Workspace, rust: &Toolchain) -> Result<PathBuf> {
    let llvm = rust.version.llvm;
    if let Some(linker) = find_existing(workspace, llvm) {
        return Ok(linker);
    }
    let prefix = llvm_prefix(llvm);
    if !has_llvm(llvm) {
        let _lock = workspace.lock()?;
        apt::install(&[&[&format!("llvm-{llvm}-dev")]]).with_context(|| {
            format!(
                "building bpf-linker for LLVM {llvm} requires {}",
                prefix.display()
            )
        })?;
    }
    let entry = workspace
        .store
        .get_or_create(STORE_KIND, &cache_key(llvm), |root| {
            build(workspace, llvm, &prefix, root)
        })?;
    find_existing(workspace, llvm).with_context(|| {
        format!(
            "the bpf-linker in {} does not run or does not use LLVM {llvm}: remove that \
             directory and run the command again to rebuild it",
            entry.display()
        )
    })
}

/// Checks that [`ensure`] can find or build a linker for this major LLVM version. The error names
/// the missing prerequisite.
pub fn check_obtainable(workspace: &Workspace, llvm: u32) -> Result<()> {
    let package = format!("llvm-{llvm}-dev");
    if find_existing(workspace, llvm).is_some()
        || has_llvm(llvm)
        || (user::is_root() && apt::has_candidate(&package))
    {
        return Ok(());
    }
    bail!(
        "no bpf-linker for LLVM {llvm} is in PATH, and building one requires {}, which is \
         missing (Debian package: {package})",
        llvm_prefix(llvm).display()
    )
}

fn build(workspace: &Workspace, llvm: u32, prefix: &Path, root: &Path) -> Result<()> {
    let _timed = ui::timed(format_args!(
        "building bpf-linker for LLVM {llvm} (first run only, about two minutes)"
    ));
    let scratch = workspace.cache_dir().join("bpf-linker-build");
    let mut cargo = command::cargo_without_wrapper();
    // A debug build suffices, because LLVM does most of the linker's work. An optimised build would
    // cost more time than it saves.
    cargo.args([
        "install",
        "--quiet",
        "--debug",
        "bpf-linker",
        "--no-default-features",
    ]);
    cargo.arg(format!("--features=llvm-{llvm}"));
    if SUPPORTED_LLVM_VERSIONS.contains(&llvm) {
        cargo.args(["--locked", "--version", PINNED_VERSION]);
    }
    cargo
        .arg("--root")
        .arg(root)
        .arg("--target-dir")
        .arg(&scratch)
        .env("LLVM_PREFIX", prefix)
        // These flags are intended for the workspace's own crates.
        .env_remove("RUSTFLAGS")
        .env_remove("CARGO_ENCODED_RUSTFLAGS");
    command::run(&mut cargo).with_context(|| {
        format!(
            "failed to build bpf-linker with the LLVM in {} (if the linker reports a missing \
             library such as `-lxyz`, install that library's -dev package)",
            prefix.display()
        )
    })?;
    // The build directory takes several hundred megabytes, and only the installed binary is needed.
    let _ignored = fs::remove_dir_all(&scratch);
    Ok(())
}

pub fn find_existing(workspace: &Workspace, llvm: u32) -> Option<PathBuf> {
    let cached = workspace.store.get(STORE_KIND, &cache_key(llvm));
    command::find_program("bpf-linker")
        .into_iter()
        .chain(cached.map(|root| root.join("bin/bpf-linker")))
        .find(|linker| {
            command::succeeds(Command::new(linker).arg("--version"))
                && llvm_version(linker) == Some(llvm)
        })
}

fn cache_key(llvm: u32) -> [String; 2] {
    [PINNED_VERSION.to_owned(), format!("llvm-{llvm}")]
}

fn llvm_prefix(llvm: u32) -> PathBuf {
    format!("/usr/lib/llvm-{llvm}").into()
}

/// Whether LLVM's development files (`llvm-config` and the C headers) are installed.
fn has_llvm(llvm: u32) -> bool {
    let prefix = llvm_prefix(llvm);
    prefix.join("bin/llvm-config").exists() && prefix.join("include/llvm-c").exists()
}

/// Returns the major LLVM version of a `bpf-linker` binary, whether it links LLVM dynamically or
/// statically.
fn llvm_version(linker: &Path) -> Option<u32> {
    let shared = command::capture(Command::new("ldd").arg(linker)).unwrap_or_default();
    parse_shared_llvm_version(&shared)
        .or_else(|| find_embedded_llvm_version(&fs::read(linker).ok()?))
}

/// Extracts the major version from a name such as `libLLVM.so.22.1` or `libLLVM-22.so` in the
/// output of `ldd`.
fn parse_shared_llvm_version(ldd: &str) -> Option<u32> {
    ldd.split_whitespace().find_map(|word| {
        let rest = word.strip_prefix("libLLVM")?;
        leading_number(
            rest.strip_prefix(".so.")
                .or_else(|| rest.strip_prefix('-'))?,
        )
    })
}

/// Extracts the major version from the identification string of LLVM's bitcode writer, such as
/// `LLVM22.1.8`.
fn find_embedded_llvm_version(binary: &[u8]) -> Option<u32> {
    binary.windows(7).enumerate().find_map(|(at, window)| {
        if !window.starts_with(b"LLVM") {
            return None;
        }
        let text: String = binary
            .iter()
            .skip(at + 4)
            .take(8)
            .map(|&byte| char::from(byte))
            .take_while(|c| c.is_ascii_digit() || *c == '.')
            .collect();
        // Requiring two dots distinguishes a version from a name such as `LLVM2`.
        (text.matches('.').count() == 2)
            .then(|| leading_number(&text))
            .flatten()
    })
}

fn leading_number(text: &str) -> Option<u32> {
    let digits = text.split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn llvm_version_is_parsed_from_ldd_output() {
        let ldd = "\tlinux-vdso.so.1 (0x0)\n\tlibLLVM.so.22.1 => /usr/lib/x (0x0)\n";
        assert_eq!(parse_shared_llvm_version(ldd), Some(22));
        assert_eq!(
            parse_shared_llvm_version("\tlibLLVM-21.so => /x (0x0)"),
            Some(21)
        );
        assert_eq!(parse_shared_llvm_version("\tlibc.so.6 => /x (0x0)"), None);
    }

    #[test]
    fn llvm_version_is_found_in_static_binary() {
        let binary = b"\0LLVM2\0LLVM IR\0xLLVM23.1.0-rust-1.98\0";
        assert_eq!(find_embedded_llvm_version(binary), Some(23));
        assert_eq!(find_embedded_llvm_version(b"nothing of LLVM"), None);
    }
}
