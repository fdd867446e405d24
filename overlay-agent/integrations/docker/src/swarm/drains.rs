//! Drains the tasks that Docker Swarm is stopping.
//!
//! Docker waits two seconds before it signals such a task, so that its load balancers can catch up.
//! Only the task list of a Swarm manager reveals the start of that delay, and it has no events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use futures_util::future::join_all;
use overlay_api::Code;
use overlay_service::row::ClusterService;
use tokio::time::Instant;

use super::plan::Snapshot;
use crate::{
    Driver,
    client::swarm_queries::{SwarmService, SwarmTask},
};

/// How long a service's tasks are polled after a change that is not an update, such as scaling.
const WATCH_PERIOD: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_DRAINS: usize = 32;

#[derive(Debug, Default)]
pub struct TaskDrainer {
    /// The version of each service, and when that version last changed.
    versions: BTreeMap<String, (u64, Option<Instant>)>,
    /// When a node last changed. The swarm stops the tasks of a drained node without a change of
    /// their services.
    node_changed_at: Option<Instant>,
    drained: BTreeSet<String>,
}

impl TaskDrainer {
    /// Drains the stopping tasks of the services that are changing. Returns whether there are such
    /// services.
    pub async fn sync(&mut self, driver: &Driver, snapshot: &Snapshot) -> bool {
        let now = Instant::now();
        if driver.swarm.has_node_changed.swap(false, Ordering::Relaxed) {
            self.node_changed_at = Some(now);
        }
        let mut changing = self.changing_services(&snapshot.swarm_services, now);
        if self
            .node_changed_at
            .is_some_and(|at| now - at < WATCH_PERIOD)
        {
            // An empty list selects all services.
            changing.clear();
        } else if changing.is_empty() {
            self.drained.clear();
            return false;
        }
        match driver
            .docker
            .running_tasks(&changing, &["shutdown", "remove"])
            .await
        {
            Ok(mut tasks) => {
                tasks.retain(|task| !self.drained.contains(&task.id));
                for batch in tasks.chunks(MAX_CONCURRENT_DRAINS) {
                    let results =
                        join_all(batch.iter().map(|it| drain(driver, snapshot, it))).await;
                    let done = batch.iter().zip(results).filter(|(_, is_done)| *is_done);
                    self.drained.extend(done.map(|(task, _)| task.id.clone()));
                }
            }
            Err(error) => tracing::debug!(%error, "failed to list the tasks of Docker Swarm"),
        }
        true
    }

    fn changing_services<'a>(&mut self, all: &'a [SwarmService], now: Instant) -> Vec<&'a str> {
        let before = std::mem::take(&mut self.versions);
        let mut changing = Vec::new();
        for service in all {
            let changed_at = match before.get(&service.id) {
                Some((index, at)) if *index == service.version.index => *at,
                Some(_) => Some(now),
                None => None,
            };
            if service.is_updating() || changed_at.is_some_and(|at| now - at < WATCH_PERIOD) {
                changing.push(service.id.as_str());
            }
            let version = (service.version.index, changed_at);
            self.versions.insert(service.id.clone(), version);
        }
        changing
    }
}

/// Drains a task from all services that can select it. Returns `false` if it must be retried.
async fn drain(driver: &Driver, snapshot: &Snapshot, task: &SwarmTask) -> bool {
    let mut owners = snapshot.swarm_services.iter();
    let owner = owners.find(|it| it.id == task.service);
    let selects = |service: &&ClusterService| match service.attributes.orchestrator_service() {
        Some(id) => id == task.service,
        None => owner.is_some_and(|it| it.spec.name.eq_ignore_ascii_case(&service.name)),
    };
    let mut is_done = true;
    for service in snapshot.services.iter().filter(selects) {
        let Some(network) = snapshot.known.networks.get(&service.network) else {
            continue;
        };
        let in_network = |it: &_| network.subnets.values().any(|own| own.is_usable(*it));
        let Some(address) = task.addresses().find(in_network) else {
            continue;
        };
        match driver.agent.services.drain_backend(service, address).await {
            // A task that has never been healthy is not a backend.
            Err(error) if error.code != Code::NotFound => {
                tracing::debug!(task = %task.id, %error, "failed to drain a task of Docker Swarm");
                is_done = false;
            }
            _ => {}
        }
    }
    is_done
}
