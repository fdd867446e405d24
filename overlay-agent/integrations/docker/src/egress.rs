//! Reports the containers that lack egress because of the cluster's default for encrypted networks.
//!
//! Docker decides about a container's egress when the container starts. The report therefore
//! compares Docker's state with the setting, and also finds the containers that need a restart.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::status::Problem;
use overlay_cluster::network::egress_default::EgressSetting;
use overlay_dataplane::engine_bridge::ENGINE_BRIDGE;
use overlay_primitives::{
    diagnostic::{ProblemCode, Subject},
    text::name_list::abbreviate,
};

use super::{Driver, translate::uses_overlay_driver};
use crate::{
    agent::Networks,
    client::{DockerClientError, DockerNetwork, policy_queries::RunningContainer},
};

pub const ENABLE_REMEDY: &str = "run `overlay network egress-default on` or `overlay network \
                                 update --opt egress NETWORK` on a manager";
/// Maximum number of names listed in a problem. Further names are only counted.
const MAX_LISTED: usize = 10;

impl Driver {
    pub(super) fn egress_setting(&self) -> EgressSetting {
        let runtime = self.agent.current.runtime();
        let setting = runtime.map(|it| EgressSetting::from_rows(&it.view().rows));
        setting.unwrap_or_default()
    }

    /// Makes no request unless the setting applies to the network of a local container.
    pub(super) async fn egress_problems(
        &self,
        networks: &Networks,
        docker_networks: &[DockerNetwork],
    ) -> Vec<Problem> {
        let mut affected = self.ids.endpoints();
        affected.retain(|(_, it)| networks.get(&it.vni).is_some_and(EgressSetting::applies_to));
        if affected.is_empty() {
            return Vec::new();
        }
        let closed = self.endpoints_without_egress(networks, docker_networks);
        let closed = closed.await.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to list the networks of Docker's containers");
            BTreeSet::new()
        });
        let mut by_network = BTreeMap::<&str, Vec<&str>>::new();
        for (id, stored) in &affected {
            // A container that has stopped in the meantime has also left Docker's bridge.
            let is_running =
                self.ids.endpoint(id).is_some() && !self.ids.left_endpoints.lock().contains(id);
            if let Some(network) = networks.get(&stored.vni)
                && is_running
                && closed.contains(id.as_str())
            {
                let names = by_network.entry(network.name.as_str()).or_default();
                names.push(&stored.name);
            }
        }
        let setting = self.egress_setting();
        let problems = by_network.into_iter();
        problems
            .map(|(network, names)| problem(network, &names, setting))
            .collect()
    }

    async fn endpoints_without_egress(
        &self,
        networks: &Networks,
        docker_networks: &[DockerNetwork],
    ) -> Result<BTreeSet<String>, DockerClientError> {
        let running = self.docker.running_containers().await?;
        // Containers do not list the bridge, and only its inspection lists them.
        let bridged = match docker_networks.iter().find(|it| it.name == ENGINE_BRIDGE) {
            Some(bridge) => self.docker.network(&bridge.id).await?.containers,
            None => BTreeMap::new(),
        };
        let open = docker_networks
            .iter()
            .filter(|it| match uses_overlay_driver(it) {
                true => (self.ids.network(&it.id).and_then(|vni| networks.get(&vni)))
                    .is_some_and(|network| EgressSetting::default().allows(network)),
                false => !it.internal,
            });
        let open = open.map(|it| it.name.as_str()).collect();
        let others = running.iter().filter(|it| !bridged.contains_key(&it.id));
        Ok(endpoints_outside(others, &open))
    }
}

/// Returns the endpoint IDs of the containers that are in none of the networks `open`.
fn endpoints_outside<'a>(
    containers: impl Iterator<Item = &'a RunningContainer>,
    open: &BTreeSet<&str>,
) -> BTreeSet<String> {
    let joined = containers.map(|it| &it.network_settings.networks);
    joined
        .filter(|it| !it.keys().any(|name| open.contains(name.as_str())))
        .flat_map(|it| it.values().map(|network| network.endpoint.clone()))
        .collect()
}

fn problem(network: &str, containers: &[&str], setting: EgressSetting) -> Problem {
    let (reason, remedy) = match setting.enabled {
        true => (
            "they started before the cluster enabled egress by default",
            "restart them with `docker restart` or `docker service update --force`",
        ),
        false => (
            "this cluster gives encrypted networks no egress by default",
            ProblemCode::DOCKER_EGRESS_OFF.kind().remedy,
        ),
    };
    let listed = abbreviate(containers, MAX_LISTED);
    Problem::of(
        ProblemCode::DOCKER_EGRESS_OFF,
        format!("containers in network {network} ({listed}) have no egress, because {reason}"),
    )
    .with_remedy(remedy)
    .with_subjects([Subject::network(network)])
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn container_with_egress_through_another_network_is_not_reported() {
        let running = json!([
            {"Id": "01", "NetworkSettings": {"Networks": {"blue": {"EndpointID": "e1"}}}},
            {"Id": "02", "NetworkSettings": {"Networks":
                {"blue": {"EndpointID": "e2"}, "bridge": {"EndpointID": "e3"}}}},
        ]);
        let running: Vec<RunningContainer> = from_value(running).unwrap();
        let found = endpoints_outside(running.iter(), &["bridge"].into());
        assert_eq!(Vec::from_iter(found), ["e1"]);
    }

    #[test]
    fn missing_egress_is_a_reminder_that_names_the_next_step() {
        for (enabled, step) in [(false, "egress-default on"), (true, "docker restart")] {
            let problem = problem("blue", &["db"], EgressSetting { enabled });
            assert!(problem.is_reminder() && problem.remedy.contains(step));
        }
    }
}
