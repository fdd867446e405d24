//! `cargo xtask build`: builds the BPF object, the CNI plugin, and the agent that embeds the
//! object.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{bpf, bpf_object, command, ui};

/// The cargo profile that the demo and the basic tests share.
pub const QUICK_PROFILE: &str = "quick";

/// Arguments of `build`.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    pub options: Options,
    /// Also update the checked-in BPF object, which builds without xtask use
    #[arg(long, conflicts_with = "log")]
    pub keep: bool,
}

/// How to build.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct Options {
    /// Build the agent with optimisations and without debug assertions
    #[arg(long)]
    pub release: bool,
    /// Log how the BPF programs handle each packet (enables the aya-log feature; bpftool cannot
    /// load the resulting object)
    #[arg(long)]
    pub log: bool,
}

/// Runs `cargo xtask build`.
pub fn build(workspace: &Workspace, arguments: Arguments) -> Result<()> {
    if arguments.keep {
        // The object comes first, so that the agent's longer build can be interrupted.
        bpf::build(workspace, arguments.options.log)?;
        bpf_object::update_checked_in(workspace)?;
    }
    run(workspace, arguments.options).map(drop)
}

/// Builds the BPF object, the CNI plugin and the agent. Returns the path of the `overlay` binary.
pub fn run(workspace: &Workspace, options: Options) -> Result<PathBuf> {
    bpf::build(workspace, options.log)?;
    plugin(workspace, options.release)?;
    agent(workspace, options)
}

/// Returns a `cargo build` command for `profile`. The caller selects the targets.
pub fn cargo_build(workspace: &Workspace, profile: &str) -> Command {
    let mut cargo = command::cargo();
    cargo
        .current_dir(&workspace.root)
        .args(["build", "--profile", profile]);
    cargo
}

/// Adds the cargo arguments that build the CNI plugin `ovl`. The plugin is linked statically,
/// because a container runtime may have different shared libraries than the host.
pub fn add_plugin_args<'a>(cargo: &'a mut Command, options: &[&str]) -> &'a mut Command {
    cargo
        .args(["rustc", "--package=overlay-cni", "--bin=ovl"])
        .args(options)
        .args(["--", "-Ctarget-feature=+crt-static"])
}

/// Builds the CNI plugin into the same directory as the agent.
pub fn plugin(workspace: &Workspace, release: bool) -> Result<()> {
    let mut cargo = command::cargo();
    add_plugin_args(&mut cargo, release.then_some("--release").as_slice());
    command::run(cargo.current_dir(&workspace.root)).context("failed to build the CNI plugin")
}

/// Builds the agent and an example program of the workspace, and returns the example's path.
/// `--workspace` resolves the same features as the tests do, so that all share their artifacts.
pub fn agent_and_example(workspace: &Workspace, name: &str, options: Options) -> Result<PathBuf> {
    let Options { release, log } = options;
    if log {
        bpf::build(workspace, true)?;
    } else {
        bpf::embed_current(workspace)?;
    }
    ui::step(format_args!("building the agent and {name}"));
    let mut cargo = cargo_build(workspace, if release { "release" } else { "dev" });
    cargo.args(["--workspace", "--features=kernel"]);
    command::run(cargo.args(["--bins", "--example", name]))?;
    let overlay = workspace.overlay_binary(release);
    Ok(overlay.with_file_name("examples").join(name))
}

/// Builds the agent with the existing BPF object, and returns the path of the `overlay` binary.
pub fn agent(workspace: &Workspace, options: Options) -> Result<PathBuf> {
    ui::step("building the agent");
    let mut cargo = cargo_build(workspace, if options.release { "release" } else { "dev" });
    cargo.args(["--package=overlay-agent", "--bins"]);
    command::run(&mut cargo).context("failed to build the agent")?;
    let overlay = workspace.overlay_binary(options.release);
    ui::note(overlay.display());
    Ok(overlay)
}
