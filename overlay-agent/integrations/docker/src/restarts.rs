//! Starts containers with a restart policy that Docker failed to start because of this driver.
//!
//! That happens if Docker starts before the agent or its node is ready, or while the node does not
//! accept endpoints. Docker does not retry by itself.

use std::collections::BTreeSet;

use overlay_api::status::Problem;
use overlay_primitives::{diagnostic::ProblemCode, ownership::Owned};

use super::Driver;
use crate::{
    client::{ContainerDetails, DockerClientError},
    protocol::{DRIVER, is_own_driver},
};

impl Driver {
    /// Starts the containers that failed because of this driver. Returns `false` if one still
    /// fails, or if the Docker daemon does not respond yet.
    pub(super) async fn restart_failed_containers(&self) -> bool {
        let Ok(all) = self.docker.stopped_containers().await else {
            return false;
        };
        let mut problems = Vec::new();
        for id in all {
            // Skip the container if inspecting it fails. A timeout means that Docker is already
            // starting the container.
            let Ok(container) = self.docker.container(&id).await else {
                continue;
            };
            if !failed_due_to_driver(&container) {
                continue;
            }
            let Ok(networks) = self.driver_networks().await else {
                return false;
            };
            let Ok(container) = Owned::check(container, &networks) else {
                continue;
            };
            let name = container.name.trim_start_matches('/');
            match self.docker.start_container(&container).await {
                Ok(()) => {
                    tracing::info!(container = %name, "started a container that Docker had failed to start")
                }
                Err(error) => problems.push(
                    Problem::of(
                        ProblemCode::DOCKER_RESTART_FAILED,
                        format!(
                            "container {name} has a restart policy but fails to start: {error}"
                        ),
                    )
                    .with_remedy(format!(
                        "the agent retries automatically; run `docker rm {name}` to stop the \
                         retries"
                    )),
                ),
            }
        }
        let all_running = problems.is_empty();
        self.agent
            .problems
            .set_problem(crate::problem_sources::RESTARTS, problems);
        all_running
    }

    /// Returns the names and IDs of the networks that need this driver.
    async fn driver_networks(&self) -> Result<BTreeSet<String>, DockerClientError> {
        // A worker of a swarm lists a Swarm network only while one of its containers runs there.
        let known = self.agent.cluster_networks().unwrap_or_default();
        let mut keys = BTreeSet::from_iter(known.values().map(|it| it.name.to_string()));
        let recorded = self.ids.networks().into_iter();
        keys.extend(recorded.map(|(id, _)| String::from(id)));
        for network in self.docker.networks().await? {
            if is_own_driver(&network.driver) || is_own_driver(&network.ipam.driver) {
                keys.extend([network.name, network.id.into()]);
            } else {
                keys.remove(&network.name);
            }
        }
        Ok(keys)
    }
}

/// Returns whether a container with a restart policy failed to start because this driver was
/// unavailable or rejected a call. This is inferred from Docker's error message.
fn failed_due_to_driver(container: &ContainerDetails) -> bool {
    let error = &container.state.error;
    container.auto_restarts()
        && !container.state.running
        && (error.contains(&format!("{DRIVER}: "))
            || error.contains(&format!("{DRIVER}.sock"))
            || error.contains(&format!("\"{DRIVER}\""))
            || error.contains(&format!("plugin {DRIVER}"))
            || error.contains(&format!("driver {DRIVER} ")))
}
