//! The arguments of `overlay docker`, and the boundary between the CLI and the Docker integration.

use std::{
    path::{Path, PathBuf},
    pin::Pin,
};

use anyhow::Result;
use clap::Subcommand;
use overlay_doctor::Check;

pub use crate::terminal::Terminal;

pub type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + 'a>>;

/// The parts of the CLI that the Docker integration implements.
pub trait DockerCommands {
    fn run<'a>(&self, terminal: &'a mut Terminal, command: DockerCommand) -> Pending<'a, ()>;

    /// Removes the overlay from the Docker daemon that listens on `engine`, for `overlay uninstall`.
    /// Returns `false` if no daemon listens there. `plugins` is Docker's plugin directory.
    fn uninstall<'a>(
        &self,
        terminal: &'a mut Terminal,
        engine: &'a Path,
        plugins: &'a Path,
    ) -> Pending<'a, bool>;

    /// Returns the paths of the agent's sockets in `plugins`: the driver's, and then the one that
    /// has a subdirectory to itself.
    fn sockets(&self, plugins: &Path) -> [PathBuf; 2];

    /// Returns the check of `overlay doctor`, or `None` if this host has no Docker daemon.
    fn check(&self) -> Option<Check>;
}

#[derive(Debug, Subcommand)]
pub enum DockerCommand {
    /// Allow Docker Swarm services on this host to use overlay networks
    ///
    /// Creates the managed plugin `ovl` from this binary and enables it. Run this command on every
    /// host of the swarm, then create a network with `docker network create --driver ovl:latest`.
    EnableSwarm(DockerSocketArguments),
    /// Remove the plugin that `enable-swarm` created
    DisableSwarm(DockerSocketArguments),
    /// Remove the plugin and this host's overlay networks from Docker (run by the package)
    #[command(hide = true)]
    Clean,
    /// Forward requests from the Docker daemon to the agent (run by the managed plugin)
    #[command(hide = true)]
    Relay,
}

#[derive(Debug, clap::Args)]
pub struct DockerSocketArguments {
    /// Socket of the Docker daemon
    #[arg(long, value_name = "FILE", default_value_os_t = overlay_config::Docker::default().engine.to_path_buf())]
    pub engine: PathBuf,
}
