//! Passes the labels of containers to the node, for network policies.

use std::collections::BTreeMap;

use overlay_api::ApiError;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::Vni;
use overlay_node_runtime::api_errors as errors;
use overlay_policy::Identity;

use super::DockerHandle;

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

    /// Whether a container in network `vni` loses traffic until its labels are known.
    pub fn needs_labels(&self, vni: Vni) -> bool {
        let runtime = self.current.runtime();
        self.has_policies(vni) || runtime.is_ok_and(|it| it.read(|machine| machine.has_routes(vni)))
    }

    /// Whether any policy applies to network `vni`.
    pub fn has_policies(&self, vni: Vni) -> bool {
        let runtime = self.current.runtime();
        runtime.is_ok_and(|runtime| runtime.read(|machine| machine.policies().apply_to(vni)))
    }
}

/// Combines a container's labels with the labels of an endpoint, which take precedence.
fn container_identity(endpoint: &LocalEndpoint, labels: &BTreeMap<String, String>) -> Identity {
    let labels = labels.iter();
    let mut all: BTreeMap<_, _> = labels.map(|(k, v)| (k.as_str(), v.as_str())).collect();
    all.extend(endpoint.labels.iter());
    Identity::from_labels(all)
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
