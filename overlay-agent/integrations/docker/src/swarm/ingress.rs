//! Keeps the node's [closed ports](super::closed_ports) current.
//!
//! This task is separate from the controller, so that a slow step of the controller delays no port.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use overlay_api::ApiError;
use overlay_cluster::network::origin::is_orchestrated;
use overlay_environment::ticks::until_tick;
use tokio::time::{Instant, sleep, timeout};

use super::{
    EVENT_DELAY, IDLE_INTERVAL, INFO_TTL, RESYNC_INTERVAL, RETRY_DELAY,
    closed_ports::{ServicePorts, TaskEndpoints, closed_ports, needs_endpoints},
};
use crate::{Driver, client::ingress_queries::IngressNetwork};

/// Runs also while Docker is stopped, so that the ports are closed before Docker opens them.
pub async fn run(driver: Arc<Driver>) {
    // If only the agent has restarted, the inherited rules are more complete than those for a stopped
    // Docker.
    let _is_stopped = timeout(RETRY_DELAY, driver.event_stream.opened()).await;
    match IngressSync::default().run(&driver).await {}
}

#[derive(Default)]
struct IngressSync {
    /// Docker's last listing, and the cluster's endpoints at that time.
    listed: Option<(IngressNetwork, TaskEndpoints)>,
    /// Whether Docker has reported that this host is in no swarm.
    is_outside: bool,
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
            let pause = self
                .sync(driver)
                .await
                .unwrap_or_else(|_| until_tick(RETRY_DELAY));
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
        if self.listed.is_none() && agent.is_swarm_node() && !driver.event_stream.is_open() {
            self.listed = Some(Default::default());
        }
        let services = service_ports(driver)?;
        if !driver.event_stream.is_open() {
            // The load balancer can get another address when Docker starts.
            if let Some((ingress, _)) = &mut self.listed {
                ingress.balancer = None;
            }
            self.read_at = None;
            self.apply(driver, &services)?;
            return Ok(IDLE_INTERVAL);
        }
        // A new port must not wait for Docker's response.
        self.apply(driver, &services)?;
        if self.until_read().is_zero() {
            self.read(driver, &services).await?;
            self.apply(driver, &services)?;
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

    async fn read(&mut self, driver: &Driver, services: &ServicePorts) -> Result<(), ApiError> {
        let listed = driver.docker.ingress_network().await;
        (self.read_at, self.is_outdated) = (Some(Instant::now()), false);
        match listed {
            Ok(ingress) => {
                self.is_outdated = ingress.as_ref().is_some_and(|it| it.balancer.is_none());
                self.is_outside = ingress.is_none() && is_outside_swarm(driver).await;
                let ingress = ingress.unwrap_or_default();
                let endpoints = match needs_endpoints(services, &ingress) {
                    true => driver.agent.task_endpoints()?,
                    false => TaskEndpoints::new(),
                };
                self.listed = Some((ingress, endpoints));
            }
            Err(error) => tracing::debug!(%error, "failed to inspect Docker's ingress network"),
        }
        Ok(())
    }

    fn apply(&self, driver: &Driver, services: &ServicePorts) -> Result<(), ApiError> {
        let Some((ingress, endpoints)) = &self.listed else {
            return Ok(());
        };
        let closed = closed_ports(services, ingress, endpoints).filter(|_| !self.is_outside);
        driver.agent.set_closed_ingress(closed)
    }
}

async fn is_outside_swarm(driver: &Driver) -> bool {
    let info = driver.swarm_info(INFO_TTL).await;
    info.is_ok_and(|it| !(it.is_active() || it.is_pending() || it.is_locked()))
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
