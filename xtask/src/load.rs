//! `cargo xtask load` and `cargo xtask unload`: attach the data plane to a network interface of
//! this machine, and detach it.

use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{build, command, preflight};

/// Arguments of `load`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Underlay network interface
    #[arg(long, value_name = "IF")]
    iface: String,
    /// XDP attach mode: in the driver (native), in the network stack (generic), or disabled (off)
    #[arg(long, value_enum, default_value_t = Mode::Native)]
    mode: Mode,
    #[command(flatten)]
    build: build::Options,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Mode {
    Native,
    Generic,
    Off,
}

impl Mode {
    fn as_str(self) -> &'static str {
        match self {
            Self::Native => "native",
            Self::Generic => "generic",
            Self::Off => "off",
        }
    }
}

/// Builds the agent, and uses it to load, attach and pin the BPF programs.
pub fn load(workspace: &Workspace, arguments: &Arguments) -> Result<()> {
    let Arguments { iface, mode, build } = arguments;
    preflight::check_running_kernel().context(
        "cannot load the BPF programs on this machine (`cargo xtask vm` starts a guest to try it in)",
    )?;
    let overlay = build::run(workspace, *build)?;
    let mut load = Command::new(overlay);
    load.args(["dataplane", "load", "--iface", iface])
        .args(["--mode", mode.as_str()]);
    command::run(&mut load).with_context(|| format!("failed to load the data plane on {iface}"))
}

/// Detaches and unpins the BPF programs that [`load`] installed.
pub fn unload(workspace: &Workspace) -> Result<()> {
    preflight::check_privileges().context("cannot unload the BPF programs")?;
    // `load` may have used either the debug or the release profile. Use the most recently built
    // binary, which knows the current pin paths.
    let newest = [true, false]
        .map(|release| workspace.overlay_binary(release))
        .into_iter()
        .filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, path)))
        .max();
    let overlay = match newest {
        Some((_, path)) => path,
        None => build::run(workspace, build::Options::default())?,
    };
    command::run(Command::new(overlay).args(["dataplane", "unload"]))
        .context("failed to unload the data plane")
}
