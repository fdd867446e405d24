//! `overlay docker`: installs and runs the Docker managed plugin that relays Swarm's requests to
//! this host's agent.
//!
//! The plugin is needed because Swarm does not accept a network driver that only listens on a
//! socket.

pub mod cleanup;
mod relay;

use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use clap::Subcommand;
use overlay_docker_client::{
    DockerClient,
    plugin::{InstalledPlugin, PLUGIN_DIR},
};
use overlay_protocols::docker::{DRIVER, RELAY_SOCKET};

use self::cleanup::SwarmNetworks;
use super::{CliError, Context, Outcome};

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
    engine: PathBuf,
}

pub async fn run(mut context: Context, command: DockerCommand) -> Result<Outcome, CliError> {
    match command {
        DockerCommand::EnableSwarm(DockerSocketArguments { engine: docker }) => {
            let socket = Path::new(PLUGIN_DIR).join(RELAY_SOCKET);
            if !socket.exists() {
                return Err(CliError::Runtime(anyhow!(
                    "the agent's Docker Swarm socket {} was not found: make sure that Docker is \
                     running on this host, and start the agent with `docker.enabled` set in its \
                     configuration",
                    socket.display()
                )));
            }
            let docker = DockerClient::new(docker);
            if let Err(error) = docker.install_plugin().await {
                // A disabled plugin would hide the driver `ovl` from Docker.
                if let Ok(Some(InstalledPlugin { enabled: false, .. })) = docker.plugin().await {
                    let _removed = docker.remove_plugin().await;
                }
                return Err(runtime_error(error));
            }
            context.terminal.print_line(format!("{DRIVER}:latest"))?;
        }
        DockerCommand::DisableSwarm(DockerSocketArguments { engine: docker }) => {
            let docker = DockerClient::new(docker);
            check_plugin_unused(&docker)
                .await
                .map_err(CliError::Runtime)?;
            docker.remove_plugin().await.map_err(runtime_error)?;
        }
        DockerCommand::Clean => {
            let paths = overlay_config::load(None).unwrap_or_default().docker;
            let (terminal, swarm) = (&mut context.terminal, SwarmNetworks::Keep);
            cleanup::run(terminal, &paths.engine, &paths.plugins, swarm).await?;
        }
        DockerCommand::Relay => relay::run().await.map_err(CliError::Runtime)?,
    }
    Ok(Outcome::Success)
}

/// Fails if a container on this host is connected through the managed plugin.
///
/// Docker's own check cannot be used. It also counts the networks with the driver `ovl`, which do
/// not need the plugin, and which the agent recreates when they are removed.
async fn check_plugin_unused(docker: &DockerClient) -> anyhow::Result<()> {
    let plugin = format!("{DRIVER}:latest");
    let networks = docker.networks().await?;
    for listed in networks.iter().filter(|it| it.driver == plugin) {
        match docker.network(&listed.id).await {
            Err(error) if error.is_not_found() => {}
            result => ensure!(
                result?.containers.is_empty(),
                "containers on this host use the plugin in network {}: remove their services, or \
                 drain this host with `docker node update --availability drain`",
                listed.name
            ),
        }
    }
    Ok(())
}

fn runtime_error(error: impl Into<anyhow::Error>) -> CliError {
    CliError::Runtime(error.into())
}
