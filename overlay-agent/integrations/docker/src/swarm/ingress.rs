//! Keeps the node's [closed ports](super::closed_ports) current.
//!
//! This task is separate from the controller, so that a slow step of the controller delays no port.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use overlay_api::ApiError;
use overlay_cluster::network::origin::is_orchestrated;
use tokio::time::{Instant, sleep};

use super::{
    EVENT_DELAY, IDLE_INTERVAL, RESYNC_INTERVAL, RETRY_DELAY,
    closed_ports::{ServicePorts, TaskEndpoints, closed_ports, needs_endpoints},
};
use crate::{Driver, client::ingress_queries::IngressNetwork};

/// The node keeps its last ports while Docker is stopped.
pub async fn run(driver: Arc<Driver>) {
    loop {
        let sync = IngressSync::default().run(&driver);
        driver.event_stream.while_open(sync).await;
    }
}

#[derive(Default)]
struct IngressSync {
    /// Docker's last listing, and the cluster's endpoints at that time.
    listed: Option<(IngressNetwork, TaskEndpoints)>,
    read_at: Option<Instant>,
    /// Whether the listing is probably about to change. Docker has no event for other nodes' tasks.
    is_outdated: bool,
}

impl IngressSync {
    async fn run(mut self, driver: &Driver) -> Infallible {
        loop {
            let mut views = driver.agent.subscribe_views();
            views.iter_mut().for_each(|it| it.mark_unchanged());
            // An error means that no node runs.
            let pause = self.sync(driver).await.unwrap_or(RESYNC_INTERVAL);
            let changed = async {
                if let Some(views) = &mut views
                    && views.changed().await.is_ok()
                {
                    return;
                }
                pending().await
            };
            tokio::select! {
                () = changed => {}
                () = driver.swarm.ingress.notified() => self.is_outdated = true,
                () = sleep(pause) => {}
            }
            sleep(EVENT_DELAY).await;
        }
    }

    /// Returns the delay until the next sync.
    async fn sync(&mut self, driver: &Driver) -> Result<Duration, ApiError> {
        let agent = &driver.agent;
        let has_networks = agent.cluster_networks()?.values().any(is_orchestrated);
        if !has_networks || !agent.serves_swarm_services() {
            *self = Self::default();
            agent.set_closed_ingress(None)?;
            return Ok(IDLE_INTERVAL);
        }
        // A new port must not wait for Docker's response.
        self.apply(driver)?;
        if self.until_read().is_zero() {
            self.read(driver).await?;
            self.apply(driver)?;
        }
        Ok(self.until_read())
    }

    fn until_read(&self) -> Duration {
        let interval = match self.is_outdated {
            true => RETRY_DELAY,
            false => RESYNC_INTERVAL,
        };
        (self.read_at).map_or(Duration::ZERO, |at| interval.saturating_sub(at.elapsed()))
    }

    async fn read(&mut self, driver: &Driver) -> Result<(), ApiError> {
        let listed = driver.docker.ingress_network().await;
        (self.read_at, self.is_outdated) = (Some(Instant::now()), false);
        match listed {
            Ok(ingress) => {
                self.is_outdated = ingress.as_ref().is_some_and(|it| it.balancer.is_none());
                let ingress = ingress.unwrap_or_default();
                let endpoints = match needs_endpoints(&service_ports(driver)?, &ingress) {
                    true => driver.agent.task_endpoints()?,
                    false => TaskEndpoints::new(),
                };
                self.listed = Some((ingress, endpoints));
            }
            Err(error) => tracing::debug!(%error, "failed to inspect Docker's ingress network"),
        }
        Ok(())
    }

    fn apply(&self, driver: &Driver) -> Result<(), ApiError> {
        let Some((ingress, endpoints)) = &self.listed else {
            return Ok(());
        };
        let closed = closed_ports(&service_ports(driver)?, ingress, endpoints);
        driver.agent.set_closed_ingress(closed)
    }
}

fn service_ports(driver: &Driver) -> Result<ServicePorts, ApiError> {
    let mut services = ServicePorts::new();
    for service in driver.agent.services_in_swarm_networks()? {
        if service.attributes.orchestrator_service().is_some() {
            let ports = services.entry(service.name).or_default();
            ports.extend(&service.attributes.published);
        }
    }
    Ok(services)
}
