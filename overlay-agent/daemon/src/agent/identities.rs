//! Passes the inputs of network policies from Kubernetes and Docker to the node, and reports the
//! endpoints whose identities are unknown.

use std::collections::BTreeMap;

use overlay_api::{ApiError, status::Problem};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_diagnostics::finding::Finding;
use overlay_ebpf::abi::Vni;
use overlay_node::{KubernetesPolicies, NodeMachine};
use overlay_policy::{EndpointIdentity, Identity};
use overlay_primitives::diagnostic::{ProblemCode, REMEDY, Subject};
use overlay_runtime::api_errors as errors;

use super::{docker_endpoints::DockerHandle, kubernetes::KubernetesHandle};

impl KubernetesHandle {
    /// Replaces the policies and namespaces of Kubernetes. If no node is running, the next one
    /// receives them.
    pub fn set_kubernetes_policies(&self, policies: KubernetesPolicies) {
        self.current.set_kubernetes_policies(policies);
    }

    /// Replaces and persists the identity of a pod's endpoint. Does nothing if the endpoint does not
    /// exist.
    pub async fn set_identity(
        &self,
        vni: Vni,
        endpoint: &str,
        identity: Identity,
    ) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let stored = runtime.set_identity(vni, endpoint, identity).await;
        stored.map_err(|error| errors::internal(&error))
    }
}

impl DockerHandle {
    /// Gives an endpoint the identity of a container with these labels, and persists it.
    pub async fn set_container_labels(
        &self,
        endpoint: &LocalEndpoint,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), ApiError> {
        let (runtime, name) = (self.current.runtime()?, &endpoint.name);
        let identity = container_identity(endpoint, labels);
        let stored = runtime.set_identity(endpoint.vni, name, identity).await;
        stored.map_err(|error| errors::internal(&error))
    }

    /// Whether any policy applies to network `vni`.
    pub fn has_policies(&self, vni: Vni) -> bool {
        let runtime = self.current.runtime();
        runtime.is_ok_and(|runtime| runtime.read(|machine| machine.has_policies(vni)))
    }
}

/// Combines a container's labels with those of one of its endpoints, which take precedence.
fn container_identity(endpoint: &LocalEndpoint, labels: &BTreeMap<String, String>) -> Identity {
    let labels = labels.iter();
    let mut all: BTreeMap<_, _> = labels.map(|(k, v)| (k.as_str(), v.as_str())).collect();
    all.extend(endpoint.labels.iter());
    Identity::from_labels(all)
}

/// Reports the local endpoints whose identities are unknown on this node or on the other nodes.
pub(super) fn problems(machine: &NodeMachine) -> Vec<Problem> {
    let problem = |endpoint: &LocalEndpoint, finding: Finding| {
        let network = machine.view().networks.get(&endpoint.vni)?;
        let subject = Subject::endpoint(&network.name, &endpoint.name);
        Some(Problem::from(finding.with_subjects([subject])))
    };
    let mut problems = Vec::new();
    for endpoint in machine.endpoints().iter() {
        if endpoint.exposed.identity == EndpointIdentity::Pending
            && machine.has_policies(endpoint.vni)
        {
            let text = format_args!(
                "the labels of endpoint {} are not known yet, so no policy rule allows its \
                 connections{REMEDY}if this persists, check that the agent can reach the Docker API \
                 (the `docker.engine` setting) or, for a pod, the Kubernetes API server",
                endpoint.name
            );
            let finding = Finding::warning(ProblemCode::POLICY_IDENTITY_PENDING, text);
            problems.extend(problem(endpoint, finding));
        }
    }
    for (endpoint, error) in machine.unpublished_identities() {
        let text = format_args!(
            "policy selectors on other nodes cannot match endpoint {}, because {error}",
            endpoint.name
        );
        let finding = Finding::warning(ProblemCode::POLICY_IDENTITY_UNPUBLISHED, text);
        problems.extend(problem(endpoint, finding));
    }
    problems
}

#[cfg(test)]
mod tests {
    use overlay_cluster::names::Labels;
    use overlay_dataplane::testing;
    use overlay_policy::LabelSelector;

    use super::*;

    #[test]
    fn container_identity_has_all_labels_and_prefers_those_of_the_endpoint() {
        let long = "x".repeat(500);
        let mut labels: BTreeMap<_, _> =
            (0..100).map(|n| (format!("l{n}"), long.clone())).collect();
        labels.insert("com.docker.compose.service".into(), "db".into());
        labels.insert("overlay.namespace".into(), "shop".into());
        labels.insert("tier".into(), "container".into());
        let mut endpoint = testing::local(4096, 1);
        endpoint.labels = Labels::new([("tier".into(), "endpoint".into())].into()).unwrap();

        let identity = container_identity(&endpoint, &labels);
        assert_eq!(identity.namespace.as_str(), "shop");
        assert_eq!(identity.labels.iter().count(), 103);
        let selector = LabelSelector::from_labels([
            ("com.docker.compose.service", "db"),
            ("tier", "endpoint"),
            ("l99", long.as_str()),
        ]);
        assert!(selector.matches(&identity.labels));
    }
}
