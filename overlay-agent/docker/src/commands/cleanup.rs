//! Removes the overlay's networks and its managed plugin from Docker, after the agent has stopped.
//!
//! At every start, the Docker daemon would otherwise wait for the missing driver of each network.

use std::{future::pending, path::Path};

use anyhow::{Context as _, Result};
use overlay_cli::docker::Terminal;
use overlay_listener::{caller::AccessPolicy, socket::Socket};

use super::relay::respond_without_agent;
use crate::{
    client::{DockerClient, DockerClientError, DockerNetwork},
    protocol::{DRIVER, RESERVED_SUBNET_LABEL, is_own_driver},
};

/// The treatment of the networks that belong to all hosts of a swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SwarmNetworks {
    Keep,
    /// Remove them if this host manages the swarm, and no other host has the plugin.
    RemoveIfLast,
}

/// Prints what it removes, and each network that Docker keeps. Returns `false` if no Docker daemon
/// listens on `engine`. `plugins` is Docker's plugin directory.
pub async fn run(
    terminal: &mut Terminal,
    engine: &Path,
    plugins: &Path,
    swarm: SwarmNetworks,
) -> Result<bool> {
    let docker = DockerClient::new(engine);
    let mut networks = match docker.networks().await {
        Err(DockerClientError::Connect { .. }) => return Ok(false),
        listed => listed.context("cannot list Docker's networks")?,
    };
    networks
        .retain(|it| is_own_driver(&it.driver) || it.labels.contains_key(RESERVED_SUBNET_LABEL));
    let plugin = docker
        .plugin()
        .await
        .context("cannot inspect Docker's plugins")?;
    // A later installation would otherwise restore the cluster from the swarm.
    if swarm == SwarmNetworks::RemoveIfLast && docker.is_last_plugin_host().await.unwrap_or(false) {
        let removed = crate::follow::records::remove_all(&docker).await;
        removed.context("cannot remove the overlay's configs from the swarm")?;
    }
    if !networks.is_empty() {
        let socket = bind_driver(plugins).await;
        tokio::select! {
            removed = remove_networks(terminal, &docker, &networks, swarm) => removed?,
            () = serve_driver(socket.as_ref()) => {}
        }
        socket.map(Socket::remove).transpose()?;
    }
    if plugin.is_some() {
        let removed = docker.remove_plugin().await;
        removed.with_context(|| format!("cannot remove the Docker plugin {DRIVER}"))?;
        terminal.print_line(format_args!("removed the Docker plugin {DRIVER}"))?;
    }
    Ok(true)
}

/// Returns `None` if the socket is not available. Docker then reports the networks that need it.
async fn bind_driver(plugins: &Path) -> Option<Socket> {
    let access = AccessPolicy {
        owner: 0,
        group: None,
    };
    let path = plugins.join(format!("{DRIVER}.sock"));
    Socket::bind(&path, &access).await.ok()
}

/// Responds in place of the driver `ovl`, which Docker calls when it removes a network. Never returns.
async fn serve_driver(socket: Option<&Socket>) {
    while let Some(socket) = socket
        && let Ok((docker, _)) = socket.listener().accept().await
    {
        tokio::spawn(respond_without_agent(docker, "local"));
    }
    pending().await
}

async fn remove_networks(
    terminal: &mut Terminal,
    docker: &DockerClient,
    networks: &[DockerNetwork],
    swarm: SwarmNetworks,
) -> Result<()> {
    // The managed plugin hides the driver's socket from a Docker daemon that has not used it yet.
    let _best_effort = docker.activate_plugin_sockets().await;
    let removes_swarm_networks =
        swarm == SwarmNetworks::RemoveIfLast && docker.is_last_plugin_host().await.unwrap_or(false);
    for network in networks {
        let name = &network.name;
        // The listing has no containers. A container that stays makes the removal fail below.
        let details = docker.network(&network.id).await;
        let containers = details.map(|it| it.containers).unwrap_or_default();
        for container in containers.values() {
            let _best_effort = docker.disconnect(&network.id, &container.name).await;
        }
        if network.is_swarm() && !removes_swarm_networks {
            terminal.print_line(format_args!(
                "kept the Docker network {name}, because it belongs to the whole swarm: when no \
                 host needs it, run `docker network rm {name}` on a manager of the swarm"
            ))?;
            continue;
        }
        terminal.print_line(match docker.remove_network(&network.id).await {
            Err(error) if !error.is_not_found() => {
                format!("kept the Docker network {name}, because {error}")
            }
            _ => format!("removed the Docker network {name}"),
        })?;
    }
    Ok(())
}
