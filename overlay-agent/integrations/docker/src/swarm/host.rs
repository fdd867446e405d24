//! Keeps this host's Docker daemon working beside the managed plugin and the overlay's VXLAN port.

use std::sync::atomic::Ordering;

use overlay_api::status::Problem;
use overlay_cluster::{identity::Role, network::origin::is_orchestrated};
use overlay_primitives::diagnostic::ProblemCode;

use crate::{
    Driver,
    client::{
        DockerClientError,
        swarm_queries::{SwarmInfo, SwarmSettings},
    },
};

/// The setup steps that are done for the current run of the Docker daemon.
#[derive(Debug, Default)]
pub struct HostSetup {
    is_registered: bool,
    are_containers_started: bool,
}

impl HostSetup {
    /// Registers the driver `ovl`, and starts the containers that have failed without it.
    ///
    /// Docker expands the name `ovl` to the managed plugin `ovl:latest`, which has registered only
    /// under its full name. Docker then never looks for the driver's socket.
    pub async fn register_socket_driver(&mut self, driver: &Driver) {
        if !self.is_registered {
            if let Err(error) = driver.docker.activate_plugin_sockets().await {
                // A slow volume plugin causes a timeout after Docker has registered the driver.
                tracing::debug!(%error, "failed to list Docker's volumes");
                if !matches!(error, DockerClientError::Timeout) {
                    return;
                }
            }
            self.is_registered = true;
            driver.wake.notify_one();
        }
        if !self.are_containers_started && driver.agent.current.accepts_endpoints() {
            self.are_containers_started = driver.restart_failed_containers().await;
        }
    }
}

/// Shares the VXLAN port with the swarm. Returns a problem if that came too late for Docker's
/// ingress network.
///
/// Docker creates that network again whenever the node's description changes, which includes its
/// plugins (`Configure` in moby's `daemon/cluster/executor/container/executor.go`).
pub async fn share_vxlan_port(
    driver: &Driver,
    info: &SwarmInfo,
) -> Result<Option<Problem>, DockerClientError> {
    let port = info.managed_swarm().map(SwarmSettings::vxlan_port);
    let port = port.unwrap_or(SwarmSettings::DEFAULT_VXLAN_PORT);
    if info.is_active() {
        match driver.agent.share_vxlan_port(port).await {
            Ok(was_exclusive) => driver.swarm.on_port_shared(was_exclusive),
            Err(error) => tracing::warn!(%error, "failed to share the VXLAN port with Docker"),
        }
    }
    let may_lack_ingress = &driver.swarm.may_lack_ingress;
    if !may_lack_ingress.load(Ordering::Relaxed) {
        return Ok(None);
    }
    if !info.is_active() || has_ingress(driver).await? {
        may_lack_ingress.store(false, Ordering::Relaxed);
        return Ok(None);
    }
    Ok(Some(Problem::of(
        ProblemCode::DOCKER_SWARM_INGRESS_DOWN,
        format!(
            "Docker could not create its ingress network on this host, because the overlay held \
             UDP port {port} when the host joined the swarm"
        ),
    )))
}

/// Returns whether the swarm's ingress network has an endpoint on this host.
async fn has_ingress(driver: &Driver) -> Result<bool, DockerClientError> {
    let networks = driver.docker.networks().await?;
    let Some(ingress) = networks.iter().find(|network| network.ingress) else {
        return Ok(false);
    };
    let details = driver.docker.network(&ingress.id).await?;
    Ok(!details.containers.is_empty())
}

/// Returns a problem if no host seems to manage both the swarm and the cluster.
///
/// A host may use different addresses for the two. The existence of a Swarm network in the cluster
/// therefore overrules the comparison of addresses.
pub fn unmanaged_problem(driver: &Driver, info: &SwarmInfo) -> Option<Problem> {
    info.managed_swarm()
        .filter(|_| !driver.agent.follows_swarm())?;
    let managers = driver.agent.describe_managers_if_worker().ok()??;
    let view = driver.agent.current.runtime().ok()?.view();
    let mut peers = view.peers.values();
    let is_managed = view.networks.values().any(is_orchestrated)
        || peers.any(|peer| {
            let address = peer.contact.control.ip();
            peer.role == Role::Manager && info.manager_addresses().any(|it| it == address)
        });
    (!is_managed).then(|| {
        Problem::of(
            ProblemCode::DOCKER_SWARM_UNMANAGED,
            "Swarm services cannot use overlay networks, because no manager of the swarm is a \
                  manager of the overlay cluster",
        )
        .with_remedy(format!(
            "promote this node with `overlay node promote`, or promote {managers} with `docker \
             node promote`"
        ))
    })
}
