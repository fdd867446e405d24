//! Selects the Rust compiler that builds the BPF programs.
//!
//! The build needs the source of `core` (for `-Zbuild-std`) and a `bpf-linker` with the compiler's
//! LLVM version. A machine's default toolchain often has neither.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::rustc::{MIN_RUST_VERSION, RustcVersion, Toolchain};
use crate::workspace::Workspace;
use crate::{apt, bpf_linker, command, ui};

/// The path of Debian's compiler, which [`DEBIAN_PACKAGES`] installs along with the standard
/// library source.
const DEBIAN_RUSTC: &str = "/usr/bin/rustc";
const DEBIAN_PACKAGES: &[&[&str]] = &[&["rustc-web"], &["rust-web-src"]];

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

/// Whether the BPF programs can be built without installing a compiler or building a linker.
pub fn is_installed(workspace: &Workspace) -> bool {
    find_usable(candidates(), workspace, &mut Vec::new())
        .is_some_and(|rust| bpf_linker::find_existing(workspace, rust.version.llvm).is_some())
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
            "Rust {} is older than {major}.{minor}, the minimum version for the BPF programs",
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
