//! Connects the driver to the agent's hooks.

use std::{path::Path, sync::Arc};

use futures_util::{TryFutureExt as _, future::BoxFuture};
use overlay_api::{ApiError, cluster::InitRequest, orchestrator::Following};
use overlay_cluster::id::NodeId;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_handlers::integration::{Integration, Orchestrator};
use overlay_kernel::namespaces::netns_sandbox::is_sandbox;
use overlay_policy::EndpointIdentity;
use overlay_primitives::diagnostic::Deployment;
use overlay_transport::control::request_handler::JoinPolicy;

use crate::{
    Driver,
    follow::{SwarmAdmission, commands},
    id_files::{self, StoredDockerEndpoint},
};

#[derive(Debug, Default)]
pub struct DockerIntegration {
    pub(crate) admission: Arc<SwarmAdmission>,
}

impl DockerIntegration {
    fn driver(&self) -> anyhow::Result<Arc<Driver>> {
        let driver = self.admission.driver();
        Ok(driver.ok_or_else(|| ApiError::unavailable("the agent is shutting down"))?)
    }
}

impl Orchestrator for DockerIntegration {
    fn follow(&self, request: InitRequest) -> BoxFuture<'_, Result<Following, ApiError>> {
        let work = async { commands::follow(&*self.driver()?, request).await };
        Box::pin(work.map_err(commands::to_api_error))
    }

    fn progress(&self) -> BoxFuture<'_, Result<Following, ApiError>> {
        let work = async { commands::progress(&*self.driver()?).await };
        Box::pin(work.map_err(commands::to_api_error))
    }

    fn unfollow(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        let work = async { commands::unfollow(&*self.driver()?).await };
        Box::pin(work.map_err(commands::to_api_error))
    }
}

impl Integration for DockerIntegration {
    fn join_policy(&self) -> Option<Arc<dyn JoinPolicy>> {
        Some(self.admission.clone())
    }

    fn orchestrator(&self) -> Option<&dyn Orchestrator> {
        Some(self)
    }

    fn check_removal(&self, node: NodeId) -> Result<(), ApiError> {
        self.driver()
            .map_or(Ok(()), |it| commands::check_removal(&it, node))
    }

    fn deployment(&self) -> Option<Deployment> {
        let follows = self.driver().is_ok_and(|it| it.agent.follows_swarm());
        follows.then_some(Deployment::Swarm)
    }

    fn upgrade_endpoints(&self, endpoints: &mut [LocalEndpoint], state_directory: &Path) {
        await_container_labels(endpoints, state_directory);
    }

    fn owns_netns(&self, netns: &Path) -> bool {
        ["/run/docker/netns", "/var/run/docker/netns"]
            .iter()
            .any(|directory| netns.starts_with(directory))
            || is_sandbox(netns)
    }
}

/// Marks the identities of the Docker endpoints from an earlier release as pending. That release did
/// not store the labels of their containers, so their own labels are incomplete.
fn await_container_labels(endpoints: &mut [LocalEndpoint], state: &Path) {
    // The Docker driver reports a file that cannot be read.
    let path = state.join(id_files::ENDPOINTS_FILE);
    let stored = id_files::read::<StoredDockerEndpoint>(&path).unwrap_or_default();
    for endpoint in endpoints {
        let addresses = Vec::from_iter(endpoint.addresses.iter().map(|(address, _)| *address));
        let is_same = |it: &StoredDockerEndpoint| {
            (it.vni, &it.name) == (endpoint.vni, &endpoint.name)
                && it.addresses.iter().all(|ip| addresses.contains(ip))
        };
        if endpoint.exposed.identity.is_from_labels() && stored.values().any(is_same) {
            endpoint.exposed.identity = EndpointIdentity::Pending;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use overlay_dataplane::testing;
    use overlay_policy::Identity;
    use overlay_storage::atomic_file::testing::Directory;

    use super::*;

    #[test]
    fn only_docker_endpoints_without_an_identity_become_pending() {
        let known = EndpointIdentity::Known(Identity::from_labels([("app", "db")]));
        let mut endpoints = [1, 2, 3].map(|n| testing::local(4096, n));
        endpoints[1].exposed.identity = known.clone();
        let of_docker = endpoints[..2].iter().map(|endpoint| {
            let stored = StoredDockerEndpoint {
                cluster: String::new(),
                network: String::new(),
                vni: endpoint.vni,
                name: endpoint.name.clone(),
                addresses: endpoint.addresses.iter().map(|(ip, _)| *ip).collect(),
                restarts: false,
                namespace_guess: None,
            };
            (endpoint.name.clone(), stored)
        });
        let of_docker: BTreeMap<_, _> = of_docker.collect();
        let directory = Directory::new();
        let path = directory.path().join(id_files::ENDPOINTS_FILE);
        id_files::write(&path, &of_docker).unwrap();

        await_container_labels(&mut endpoints, directory.path());
        assert_eq!(
            endpoints.map(|it| it.exposed.identity),
            [
                EndpointIdentity::Pending,
                known,
                EndpointIdentity::FromLabels
            ]
        );
    }
}
