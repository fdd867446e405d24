//! Builds the binaries that go into the release packages.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::tree::{KUBERNETES_AGENT, PLUGIN, PROGRAMS};
use crate::atomic::create_dir_atomically;
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{bpf, build, command, ui};

/// The cargo profile for packaged binaries, defined in the root `Cargo.toml`.
const PROFILE: &str = "packed";

/// Builds size-optimised binaries without debug information, and returns their directory.
pub fn build_optimised(workspace: &Workspace, target: Target) -> Result<PathBuf> {
    let bpf_object = bpf::ensure_current(workspace)?;
    let _timed = ui::timed(format_args!(
        "building optimised binaries for {}",
        target.linux_arch()
    ));
    let options = [
        "--locked",
        "--profile",
        PROFILE,
        "--target",
        target.triple(),
    ];
    let (mut agent, mut plugin) = (
        command::cargo_without_wrapper(),
        command::cargo_without_wrapper(),
    );
    target.configure_cargo(workspace, &mut agent)?;
    target.configure_cargo(workspace, &mut plugin)?;
    agent
        .args(["build", "--package=overlay-agent", "--bins"])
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
        command::run(&mut cargo).context("failed to build the binaries for the package")?;
    }
    Ok(workspace.target.join(target.triple()).join(PROFILE))
}

/// Builds the same debug binaries as `cargo xtask build`, and returns their directory.
pub fn build_debug(workspace: &Workspace) -> Result<PathBuf> {
    let overlay = build::run(workspace, build::Options::default())?;
    let directory = overlay.parent().map(Path::to_owned);
    directory.context("the path of the binary has no parent directory")
}

/// Copies the native binaries from `programs` into xtask's cache without their debug information.
/// Returns the directory of the copies.
pub fn copy_stripped(workspace: &Workspace, programs: &Path) -> Result<PathBuf> {
    let directory = workspace.cache_dir().join("stripped");
    create_dir_atomically(&directory, |directory| {
        // The previous release has neither the CNI plugin nor the Kubernetes agent, so both are
        // optional.
        let optional = [PLUGIN, KUBERNETES_AGENT].into_iter();
        let optional = optional.filter(|name| programs.join(name).exists());
        for name in PROGRAMS.into_iter().chain(optional) {
            let mut strip = Command::new("strip");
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
    // The order matters: if several prefixes match a path, rustc uses the last one.
    let names = [
        (&workspace.root, "/overlay"),
        (&workspace.build, "/build"),
        (&crates, "/crates"),
    ];
    let flag =
        |(path, name): (&PathBuf, &str)| format!("--remap-path-prefix={}={name}", path.display());
    Ok(names.map(flag).to_vec())
}
