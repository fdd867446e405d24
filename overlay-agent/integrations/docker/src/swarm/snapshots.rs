//! Reads the state of the cluster and of the swarm, from which the controller makes its plan.

use std::{collections::BTreeSet, time::Duration};

use ipnet::IpNet;
use overlay_handlers::agent::host_routes;
use tokio::time::Instant;

use super::plan::Snapshot;
use crate::{
    Driver,
    client::{
        DockerClientError,
        swarm_queries::{SwarmService, SwarmSettings},
    },
};

/// Maximum age of the cached routes of this host.
const ROUTES_TTL: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub struct SnapshotReader {
    routes: Vec<IpNet>,
    routes_read_at: Option<Instant>,
}

impl SnapshotReader {
    /// Returns `None` if the node has stopped.
    pub async fn read(
        &mut self,
        driver: &Driver,
        swarm: &SwarmSettings,
    ) -> Result<Option<Snapshot>, DockerClientError> {
        if self
            .routes_read_at
            .is_none_or(|at| at.elapsed() > ROUTES_TTL)
            && let Ok(routes) = host_routes().await
        {
            self.routes = routes.into_iter().map(|(to, _)| to).collect();
            self.routes_read_at = Some(Instant::now());
        }
        // Read the cluster first. Otherwise an object that another manager has created in between
        // would look as if the swarm had removed it.
        let (Ok(known), Ok(services), Some(cluster_id), Ok(node_id)) = (
            driver.known_networks(),
            driver.agent.services_in_swarm_networks(),
            driver.agent.cluster_id(),
            driver.agent.node_id(),
        ) else {
            return Ok(None);
        };
        // These rows are read after the networks, because a row precedes its network's removal.
        let Ok(retained_encryption) = driver.agent.retained_encryption() else {
            return Ok(None);
        };
        let mut swarm_networks = driver.docker.networks().await?;
        swarm_networks.retain(|network| network.is_swarm());
        let swarm_services = driver.docker.swarm_services().await?;
        Ok(Some(Snapshot {
            cluster_id,
            node_id: node_id.to_string(),
            host_routes: self.routes.clone(),
            known,
            retained_encryption,
            serves_services: driver.agent.serves_swarm_services(),
            services,
            former_swarms: driver.agent.former_swarms(),
            swarm_networks,
            awaited_networks: awaited_networks(driver, &swarm_services).await?,
            swarm_services,
            // The host may have changed swarms since the settings were read.
            swarm: match driver.docker.swarm_settings().await? {
                current if current.id == swarm.id => current,
                _ => return Ok(None),
            },
        }))
    }
}

/// Finds [`Snapshot::awaited_networks`] among the services that publish ports.
async fn awaited_networks(
    driver: &Driver,
    services: &[SwarmService],
) -> Result<BTreeSet<(String, String)>, DockerClientError> {
    let mut awaited = BTreeSet::new();
    for service in services {
        let mut added = service.added_networks();
        if added.is_empty() || service.ingress_ports().is_empty() {
            continue;
        }
        let tasks = driver
            .docker
            .running_tasks(&[&service.id], &["running"])
            .await?;
        added.retain(|id| !tasks.is_empty() && !tasks.iter().any(|it| it.is_in_network(id)));
        awaited.extend(
            added
                .into_iter()
                .map(|id| (service.id.clone(), id.to_owned())),
        );
    }
    Ok(awaited)
}
