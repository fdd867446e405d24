//! Reports the isolated containers whose traffic can avoid the network policies.
//!
//! Docker adds an interface on `docker_gwbridge` to a container that needs egress and has no other
//! gateway. That interface has the default route and the published ports, and no BPF program.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::status::Problem;
use overlay_docker_client::{DockerClientError, DockerNetwork, policy_queries::RunningContainer};
use overlay_ebpf::abi::Vni;
use overlay_policy::{Identity, PolicyDirection, PolicySet};
use overlay_primitives::diagnostic::{ProblemCode, REMEDY, Subject};
use overlay_program::finding::Finding;
use overlay_protocols::{docker::DockerId, name_list::abbreviate};

use super::Driver;

pub const BRIDGE: &str = "docker_gwbridge";
/// Maximum number of names listed in a problem. Further names are only counted.
const MAX_LISTED: usize = 10;

/// The overlay endpoint of a container that is also on the bridge.
struct BridgedEndpoint {
    vni: Vni,
    network: String,
    name: String,
    identity: Identity,
    publishes_ports: bool,
}

impl Driver {
    /// Makes no request unless a policy exists and `networks` contains the bridge.
    pub(super) async fn policy_bypass_problems(&self, networks: &[DockerNetwork]) -> Vec<Problem> {
        let bridge = networks.iter().find(|it| it.name == BRIDGE);
        let (Some(bridge), Ok(runtime)) = (bridge, self.agent.current.runtime()) else {
            return Vec::new();
        };
        let set = runtime.read(|machine| machine.policy_set().clone());
        if set.policies.is_empty() {
            return Vec::new();
        }
        let bridged = match self.bridged_endpoint_ids(&bridge.id).await {
            Ok(bridged) => bridged,
            Err(error) => {
                tracing::debug!(%error, "failed to list the containers on Docker's gateway bridge");
                return Vec::new();
            }
        };
        let (view, local) = (runtime.view(), runtime.endpoints());
        let endpoints = bridged.into_iter().filter_map(|(id, publishes_ports)| {
            let stored = self.ids.endpoint(&id)?;
            let mut local = local.iter();
            let endpoint = local.find(|it| it.vni == stored.vni && it.name == stored.name)?;
            let identity = set.identities.get(&(endpoint.vni, endpoint.mac))?;
            Some(BridgedEndpoint {
                vni: stored.vni,
                network: view.networks.get(&stored.vni)?.name.to_string(),
                name: stored.name,
                identity: Identity::clone(identity),
                publishes_ports,
            })
        });
        let found = findings(&set, &Vec::from_iter(endpoints));
        found.into_iter().map(Problem::from).collect()
    }

    async fn bridged_endpoint_ids(
        &self,
        bridge: &DockerId,
    ) -> Result<Vec<(DockerId, bool)>, DockerClientError> {
        // Only the inspection of the bridge lists its containers.
        let bridge = self.docker.network(bridge).await?;
        let running = self.docker.running_containers().await?;
        Ok(endpoints_on_bridge(&bridge, &running))
    }
}

/// Returns the endpoint IDs of the containers on `bridge`, and whether each container publishes ports.
fn endpoints_on_bridge(
    bridge: &DockerNetwork,
    running: &[RunningContainer],
) -> Vec<(DockerId, bool)> {
    let mut found = Vec::new();
    for container in running {
        if bridge.containers.contains_key(&container.id) {
            let networks = container.network_settings.networks.values();
            let ids = networks.filter_map(|it| DockerId::try_from(it.endpoint.clone()).ok());
            found.extend(ids.map(|id| (id, container.publishes_ports())));
        }
    }
    found
}

/// Returns one finding for each network and direction in which the bridge avoids a policy.
fn findings(set: &PolicySet, endpoints: &[BridgedEndpoint]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for direction in [PolicyDirection::Egress, PolicyDirection::Ingress] {
        let mut networks: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for endpoint in endpoints {
            let mut policies = set.selecting(endpoint.vni, &endpoint.identity);
            if (direction == PolicyDirection::Egress || endpoint.publishes_ports)
                && policies.any(|(_, policy)| policy.rules(direction).is_some())
            {
                let names = networks.entry(&endpoint.network).or_default();
                names.insert(&endpoint.name);
            }
        }
        for (network, names) in networks {
            findings.push(finding(direction, network, &Vec::from_iter(names)));
        }
    }
    findings
}

fn finding(direction: PolicyDirection, network: &str, names: &[&str]) -> Finding {
    let listed = abbreviate(names, MAX_LISTED);
    let gap = match direction {
        PolicyDirection::Egress => "egress rules do not apply to the external traffic",
        PolicyDirection::Ingress => "ingress rules do not apply to the published ports",
    };
    let remedy = match direction {
        PolicyDirection::Egress => {
            "run the containers without `-p`, in networks that were created with `--opt egress` \
             (not in Docker Swarm), `--opt egress=false` or `--internal`"
        }
        PolicyDirection::Ingress => {
            "replace `-p` with the network option `--opt publish=SERVICE:8000:80`, or with \
             `overlay service create --publish`"
        }
    };
    let text = format_args!(
        "{gap} of {listed} in network {network}, because Docker uses a second interface on \
         {BRIDGE}{REMEDY}{remedy}"
    );
    let endpoints = names.iter().take(MAX_LISTED);
    Finding::warning(ProblemCode::POLICY_BYPASSED, text)
        .with_subjects([Subject::network(network)])
        .with_subjects(endpoints.map(|name| Subject::endpoint(network, name)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use overlay_cluster::testing::{BLUE, vni};
    use overlay_policy::{NetworkPolicy, PolicyId, PolicySource};
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_containers_on_the_bridge_are_found_and_exposed_ports_are_not_published() {
        let bridge = json!({"Name": BRIDGE, "Id": "0b", "Containers": {"01": {}, "02": {}}});
        let running = [
            ("01", json!([{"PrivatePort": 80, "PublicPort": 8000}])),
            ("02", json!([{"PrivatePort": 80}])),
            ("03", json!(null)),
        ];
        let running = running.map(|(id, ports)| {
            let settings = json!({"Networks": {"blue": {"EndpointID": format!("ee{id}")}}});
            let listed = json!({"Id": id, "Ports": ports, "NetworkSettings": settings});
            from_value::<RunningContainer>(listed).unwrap()
        });
        let found = endpoints_on_bridge(&from_value(bridge).unwrap(), &running);
        let found = Vec::from_iter(found.iter().map(|(id, it)| (id.as_str(), *it)));
        assert_eq!(found, [("ee01", true), ("ee02", false)]);
    }

    #[test]
    fn bridge_is_reported_for_egress_rules_and_for_ingress_rules_with_published_ports() {
        let mut set = PolicySet::default();
        for namespace in ["in", "out"] {
            let id = PolicyId {
                namespace: namespace.into(),
                name: "deny".into(),
                network: None,
                source: PolicySource::Cluster,
            };
            let policy = NetworkPolicy {
                ingress: (namespace == "in").then(Vec::new),
                egress: (namespace == "out").then(Vec::new),
                ..NetworkPolicy::default()
            };
            set.policies.insert(id, Arc::new(policy));
        }
        let endpoints = [
            ("db", "in", false),
            ("web", "in", true),
            ("job", "out", false),
            ("proxy", "out", true),
            ("free", "default", true),
        ];
        let endpoints = endpoints.map(|(name, namespace, publishes_ports)| BridgedEndpoint {
            vni: vni(BLUE),
            network: "blue".into(),
            name: name.into(),
            identity: Identity::from_labels([("overlay.namespace", namespace)]),
            publishes_ports,
        });
        let found = Vec::from_iter(findings(&set, &endpoints).into_iter().map(Problem::from));
        let [egress, ingress] = &found[..] else {
            panic!("{found:?}");
        };
        assert!(
            egress
                .message
                .contains("traffic of job, proxy in network blue")
        );
        assert!(egress.remedy.contains("`--opt egress`"));
        assert!(ingress.message.contains("ports of web in network blue"));
        assert!(ingress.remedy.contains("--opt publish="));
    }
}
