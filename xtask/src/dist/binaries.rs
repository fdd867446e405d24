//! Builds the binaries that go into the release packages.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::tree::{AGENT, PLUGIN};
use crate::atomic::create_dir_atomically;
use crate::target::{self, Target};
use crate::workspace::Workspace;
use crate::{bpf, build, command, ui};

/// The cargo profile for packaged binaries, defined in the root `Cargo.toml`.
const PROFILE: &str = "packed";

/// The file names of the binaries that the packages contain.
pub const ALL: [&str; 2] = [AGENT, PLUGIN];

/// Builds size-optimised binaries without debug information, and returns their directory.
pub fn build_optimised(workspace: &Workspace, target: Target) -> Result<PathBuf> {
    build_for(workspace, target, PROFILE, None)
}

/// Builds debug binaries, and returns their directory. For this machine, they are the binaries of
/// `cargo xtask build`.
pub fn build_debug(workspace: &Workspace, target: Target) -> Result<PathBuf> {
    if target != Target::native()? {
        // xtask has the same profile. In a shared directory, each would rebuild the other's build
        // dependencies if the standard library is built from source.
        let directory = workspace.cache_dir().join("cross-build");
        return build_for(workspace, target, "quick", Some(&directory));
    }
    let overlay = build::run(workspace, build::Options::default())?;
    let directory = overlay.parent().map(Path::to_owned);
    directory.context("the path of the binary has no parent directory")
}

/// Builds the binaries with a cargo profile, and returns their directory. `directory` replaces
/// cargo's target and build directories.
fn build_for(
    workspace: &Workspace,
    target: Target,
    profile: &str,
    directory: Option<&Path>,
) -> Result<PathBuf> {
    let bpf_object = bpf::ensure_current(workspace)?;
    let _timed = ui::timed(format_args!(
        "building the binaries for {}",
        target.linux_arch()
    ));
    let options = [
        "--locked",
        "--profile",
        profile,
        "--target",
        target.triple(),
    ];
    let (mut agent, mut plugin) = (
        command::cargo_without_wrapper(),
        command::cargo_without_wrapper(),
    );
    target.configure_cargo(workspace, [&mut agent, &mut plugin])?;
    agent
        .args(["build", "--package=overlay-agent", "--bin=overlay-agent"])
        .args(options);
    build::add_plugin_args(&mut plugin, &options);
    for mut cargo in [agent, plugin] {
        cargo
            .current_dir(&workspace.root)
            // Name the BPF object explicitly, so that the binaries do not depend on this machine's
            // BPF toolchain.
            .env("OVERLAY_BPF_OBJECT", &bpf_object)
            .env(
                "CARGO_ENCODED_RUSTFLAGS",
                remap_path_flags(workspace)?.join("\x1f"),
            )
            .env_remove("RUSTFLAGS");
        if let Some(directory) = directory {
            cargo.envs(["CARGO_TARGET_DIR", "CARGO_BUILD_BUILD_DIR"].map(|it| (it, directory)));
        }
        command::run(&mut cargo).context("failed to build the binaries for the package")?;
    }
    let directory = directory.unwrap_or(&workspace.target);
    Ok(directory.join(target.triple()).join(profile))
}

/// Copies the binaries `names` from `programs` into xtask's cache without their symbols and debug
/// information. Returns the directory of the copies.
pub fn copy_stripped(
    workspace: &Workspace,
    target: Target,
    programs: &Path,
    names: &[&str],
) -> Result<PathBuf> {
    let directory = workspace
        .cache_dir()
        .join(format!("stripped-{}", target.linux_arch()));
    create_dir_atomically(&directory, |directory| {
        // The previous release may lack some binaries. Packing fails if a required one is missing.
        for name in names.iter().filter(|name| programs.join(name).exists()) {
            let mut strip = Command::new(target.tool_name("strip")?);
            strip
                .arg("-o")
                .arg(directory.join(name))
                .arg(programs.join(name));
            command::run(&mut strip)?;
        }
        Ok(())
    })?;
    Ok(directory)
}

/// Returns rustc flags that remove machine-specific paths from the binaries, so that the build is
/// reproducible in any directory.
fn remap_path_flags(workspace: &Workspace) -> Result<Vec<String>> {
    let crates = bpf::registry_source_dir(&workspace.root)?;
    let library = target::rust_source_dir()?;
    // The order matters: if several prefixes match a path, rustc uses the last one.
    let names = [
        (&workspace.root, "/overlay"),
        (&workspace.build, "/build"),
        (&crates, "/crates"),
        (&library, "/rust"),
    ];
    let flag =
        |(path, name): (&PathBuf, &str)| format!("--remap-path-prefix={}={name}", path.display());
    Ok(names.map(flag).to_vec())
}
