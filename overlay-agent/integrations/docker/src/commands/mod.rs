//! The Docker parts of the `overlay` command. `overlay docker` installs and runs the managed plugin
//! that relays Swarm's requests to this host's agent.
//!
//! The plugin is needed because Swarm does not accept a network driver that only listens on a
//! socket.

mod cleanup;
mod doctor;
pub(crate) mod relay;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_cli::docker::{
    DockerCommand, DockerCommands, DockerSocketArguments, Pending, Terminal,
};
use overlay_doctor::Check;

use self::cleanup::SwarmNetworks;
use crate::{
    client::{DockerClient, plugin::PLUGIN_DIR},
    protocol::{DRIVER, PLUGIN, RELAY_SOCKET},
};

pub struct Commands;

impl DockerCommands for Commands {
    fn run<'a>(&self, terminal: &'a mut Terminal, command: DockerCommand) -> Pending<'a, ()> {
        Box::pin(run(terminal, command))
    }

    fn uninstall<'a>(
        &self,
        terminal: &'a mut Terminal,
        engine: &'a Path,
        plugins: &'a Path,
    ) -> Pending<'a, bool> {
        Box::pin(cleanup::run(
            terminal,
            engine,
            plugins,
            SwarmNetworks::RemoveIfLast,
        ))
    }

    fn sockets(&self, plugins: &Path) -> [PathBuf; 2] {
        [&format!("{DRIVER}.sock"), RELAY_SOCKET].map(|it| plugins.join(it))
    }

    fn check(&self) -> Option<Check> {
        let findings = doctor::gather(&overlay_config::Docker::default());
        findings.as_ref().map(doctor::evaluate)
    }
}

async fn run(terminal: &mut Terminal, command: DockerCommand) -> Result<()> {
    match command {
        DockerCommand::EnableSwarm(DockerSocketArguments { engine: docker }) => {
            let socket = Path::new(PLUGIN_DIR).join(RELAY_SOCKET);
            if !socket.exists() {
                bail!(
                    "the agent's Docker Swarm socket {} was not found: make sure that Docker is \
                     running on this host, and start the agent with `docker.enabled` set in its \
                     configuration",
                    socket.display()
                );
            }
            DockerClient::new(docker).install_plugin_or_remove().await?;
            terminal.print_line(PLUGIN)?;
        }
        DockerCommand::DisableSwarm(DockerSocketArguments { engine: docker }) => {
            let docker = DockerClient::new(docker);
            let plugin = docker.plugin().await?;
            let plugin =
                plugin.with_context(|| format!("the Docker plugin {PLUGIN} is not installed"))?;
            check_plugin_unused(&docker).await?;
            docker.remove_plugin(&plugin).await?;
        }
        DockerCommand::Clean => {
            let paths = overlay_config::load(None).unwrap_or_default().docker;
            cleanup::run(terminal, &paths.engine, &paths.plugins, SwarmNetworks::Keep).await?;
        }
        DockerCommand::Relay => relay::run().await?,
    }
    Ok(())
}

/// Fails if a container on this host is connected through the managed plugin.
///
/// Docker's own check cannot be used. It also counts the networks with the driver `ovl`, which do
/// not need the plugin, and which the agent recreates when they are removed.
async fn check_plugin_unused(docker: &DockerClient) -> anyhow::Result<()> {
    let networks = docker.networks().await?;
    for listed in networks.iter().filter(|it| it.driver == PLUGIN) {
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
