//! Removes the overlay's networks and its managed plugin from Docker, after the agent has stopped.
//!
//! At every start, the Docker daemon would otherwise wait for the missing driver of each network.

use std::{
    future::pending,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use overlay_cli::docker::Terminal;
use overlay_primitives::ownership::Owned;
use overlay_server_sockets::{caller::AccessPolicy, socket::Socket};
use tokio::time::sleep;

use super::relay::respond_without_agent;
use crate::{
    client::{DockerClient, DockerClientError, DockerNetwork, ownership::NetworkMark},
    follow::{messages, records},
    protocol::DRIVER,
};

/// A node reports its plugins to the swarm every 20 seconds.
const PLUGIN_REPORT_DELAY: Duration = Duration::from_secs(22);
/// A swarm worker that has just run `overlay leave` receives a new invitation within this time.
const INVITATION_DELAY: Duration = Duration::from_secs(5);

/// The treatment of the networks that belong to all hosts of a swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SwarmNetworks {
    Keep,
    /// Remove the networks if this host is a swarm manager and the last host with the plugin. The
    /// networks stay if the swarm follows a cluster that this host has not managed.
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
    let networks = match docker.networks().await {
        Err(DockerClientError::Connect { .. }) => return Ok(false),
        listed => listed.context("cannot list Docker's networks")?,
    };
    let (plugin, owns_driver) = match docker.plugin().await {
        // Docker sends the calls for both names of the driver to that plugin.
        Err(DockerClientError::ForeignPlugin(_)) => (None, false),
        found => (found.context("cannot inspect Docker's plugins")?, true),
    };
    let networks = networks.into_iter().filter_map(|network| {
        match Owned::check(network, NetworkMark::AnyReservation) {
            Err(network) if owns_driver => Owned::check(network, NetworkMark::Driver).ok(),
            checked => checked.ok(),
        }
    });
    let networks = Vec::from_iter(networks);
    let is_final = swarm == SwarmNetworks::RemoveIfLast;
    let mut is_last = is_final && is_last_host(&docker, &networks).await.unwrap_or(false);
    // The swarm lists no plugin for a host that has just installed it, or has disabled it.
    if is_last
        && records::are_of_other_hosts(&docker)
            .await
            .context("cannot read the overlay's configs in the swarm")?
    {
        is_last = false;
        terminal.print_line(
            "kept the swarm's configs ovl-cluster-* and ovl-state-*, because other hosts may manage \
             their cluster: if that cluster is gone, remove them with `docker config rm`",
        )?;
    }
    // A later installation would otherwise restore the cluster from the swarm.
    if is_last {
        let removed = records::remove_all(&docker).await;
        removed.context("cannot remove the overlay's configs from the swarm")?;
    }
    let info = match is_final {
        true => docker.swarm_info().await.ok().filter(|it| it.is_active()),
        false => None,
    };
    if !networks.is_empty() || info.is_some() {
        let socket = bind_driver(plugins).await;
        let remove = async {
            // Listing the volumes activates the driver's socket.
            if let Some(info) = &info {
                if plugin.is_some() && !info.control_available {
                    sleep(INVITATION_DELAY).await;
                }
                let _best_effort = messages::discard_all(&docker).await;
            }
            remove_networks(terminal, &docker, &networks, is_last).await
        };
        tokio::select! {
            removed = remove => removed?,
            () = serve_driver(socket.as_ref()) => {}
        }
        socket.map(Socket::remove).transpose()?;
    }
    let removed = docker.remove_candidate().await;
    removed.context("cannot remove the temporary Docker plugin of an upgrade")?;
    if let Some(plugin) = &plugin {
        let removed = docker.remove_plugin(plugin).await;
        removed.with_context(|| format!("cannot remove the Docker plugin {DRIVER}"))?;
        terminal.print_line(format_args!("removed the Docker plugin {DRIVER}"))?;
    }
    Ok(true)
}

/// Returns whether this host manages a swarm in which no other host has the plugin. If no service
/// uses the overlay's `networks`, waits for the other hosts to report a recent removal.
async fn is_last_host(docker: &DockerClient, networks: &[Owned<DockerNetwork>]) -> Result<bool> {
    let started = Instant::now();
    while !docker.is_last_plugin_host().await? {
        let services = docker.swarm_services().await?;
        let is_used = |it: &Owned<DockerNetwork>| {
            services
                .iter()
                .any(|service| service.spec.has_network(it.id.as_str()))
        };
        let is_pointless = !networks.iter().any(|it| it.is_swarm()) || networks.iter().any(is_used);
        if is_pointless || started.elapsed() > PLUGIN_REPORT_DELAY {
            return Ok(false);
        }
        sleep(Duration::from_secs(1)).await;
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
    networks: &[Owned<DockerNetwork>],
    removes_swarm_networks: bool,
) -> Result<()> {
    // The managed plugin hides the driver's socket from a Docker daemon that has not used it yet.
    let _best_effort = docker.activate_plugin_sockets().await;
    for network in networks {
        let name = &network.name;
        // The listing has no containers. A container that stays makes the removal fail below.
        let details = docker.network(&network.id).await;
        let containers = details.map(|it| it.containers).unwrap_or_default();
        for container in containers.values() {
            let _best_effort = docker.disconnect(network, &container.name).await;
        }
        if network.is_swarm() && !removes_swarm_networks {
            terminal.print_line(format_args!(
                "kept the Docker network {name}, because it belongs to the whole swarm: when no \
                 host needs it, run `docker network rm {name}` on a manager of the swarm"
            ))?;
            continue;
        }
        terminal.print_line(match docker.remove_network(network).await {
            Err(error) if !error.is_not_found() => {
                format!("kept the Docker network {name}, because {error}")
            }
            _ => format!("removed the Docker network {name}"),
        })?;
    }
    Ok(())
}
