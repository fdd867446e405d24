//! Reports the tasks that the swarm cannot give an address in an overlay network.
//!
//! Such a task stays in the state New without an error. Only the log of the leader's Docker daemon has
//! the cause.

use std::{collections::BTreeSet, time::Duration};

use overlay_api::{ProblemCode, Subject, status::Problem};
use overlay_cluster::names::sanitize_for_error;
use overlay_primitives::text::name_list::abbreviate;
use tokio::time::Instant;

use super::plan::Snapshot;
use crate::client::{
    DockerClient,
    swarm_queries::{SwarmService, SwarmTask},
};

/// The interval between two listings of the tasks. A task is reported if both show it as unallocated.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
const MAX_LISTED: usize = 20;

#[derive(Debug, Default)]
pub struct UnallocatedTasks {
    checked_at: Option<Instant>,
    /// The IDs of the unallocated tasks in the previous listing.
    earlier: BTreeSet<String>,
    problems: Vec<Problem>,
}

impl UnallocatedTasks {
    /// Returns one problem for each overlay network of the services whose tasks are stuck.
    pub async fn problems(&mut self, docker: &DockerClient, snapshot: &Snapshot) -> &[Problem] {
        let services = &snapshot.swarm_services;
        let networks = snapshot.swarm_networks.iter();
        let networks = networks.map(|it| (it.id.as_str(), it.name.as_str()));
        let networks = Vec::from_iter(networks.filter(|(id, _)| {
            snapshot.known.by_id(id).is_some() && services.iter().any(|it| it.spec.has_network(id))
        }));
        if networks.is_empty() {
            *self = Self::default();
        } else if self
            .checked_at
            .is_none_or(|at| at.elapsed() >= CHECK_INTERVAL)
        {
            self.checked_at = Some(Instant::now());
            match docker.unallocated_tasks().await {
                Ok(tasks) => self.update(&tasks, services, &networks),
                Err(error) => tracing::debug!(%error, "failed to list the tasks of Docker Swarm"),
            }
        }
        &self.problems
    }

    /// `networks` has the ID and the name of each overlay network.
    fn update(
        &mut self,
        tasks: &[SwarmTask],
        services: &[SwarmService],
        networks: &[(&str, &str)],
    ) {
        let stuck = tasks.iter().filter(|it| self.earlier.contains(&it.id));
        let stuck = BTreeSet::from_iter(stuck.map(|it| &it.service));
        let problems = networks.iter().filter_map(|&(id, network)| {
            let services = services.iter();
            let services = services.filter(|it| stuck.contains(&it.id) && it.spec.has_network(id));
            let names = Vec::from_iter(services.map(|it| sanitize_for_error(&it.spec.name)));
            (!names.is_empty()).then(|| {
                let message = format!(
                    "Docker Swarm cannot allocate tasks of these services, which use network \
                     {network}: {}",
                    abbreviate(&names, MAX_LISTED)
                );
                Problem::of(ProblemCode::DOCKER_SWARM_TASK_UNALLOCATED, message)
                    .with_subjects([Subject::network(network)])
            })
        });
        self.problems = problems.collect();
        self.earlier = tasks.iter().map(|it| it.id.clone()).collect();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_task_that_stays_unallocated_in_an_overlay_network_is_reported() {
        let service = |name, network| {
            let template = json!({"Networks": [{"Target": network}]});
            from_value(json!({"ID": name, "Spec": {"Name": name, "TaskTemplate": template}}))
                .unwrap()
        };
        let services = [
            service("web", "0b"),
            service("busy", "0b"),
            service("other", "0c"),
        ];
        let mut watch = UnallocatedTasks::default();
        let mut update = |tasks: &[(&str, &str)]| {
            let task =
                |&(id, service)| from_value(json!({"ID": id, "ServiceID": service})).unwrap();
            let tasks = Vec::from_iter(tasks.iter().map(task));
            watch.update(&tasks, &services, &[("0b", "blue")]);
            Vec::from_iter(watch.problems.iter().map(|it| it.message.clone()))
        };
        assert!(update(&[("1", "web"), ("2", "busy"), ("3", "other")]).is_empty());
        let messages = update(&[("1", "web"), ("4", "busy"), ("3", "other")]);
        assert!(
            matches!(&messages[..], [it] if it.contains("network blue") && it.ends_with(": web"))
        );
        assert!(update(&[]).is_empty());
    }
}
