//! Gives the controller access to the local endpoints.

use overlay_api::ApiError;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::Vni;
use overlay_node::NodeMachine;
use overlay_node_runtime::api_errors as errors;
use overlay_policy::{Identity, PolicySource};

use super::KubernetesHandle;

impl KubernetesHandle {
    /// Returns the local endpoints of all networks.
    pub fn endpoints(&self) -> Vec<LocalEndpoint> {
        let runtime = self.current.runtime();
        runtime.map(|it| it.endpoints()).unwrap_or_default()
    }

    /// Returns whether `endpoint` still exists. A new endpoint may have taken its name.
    pub fn is_attached(&self, endpoint: &LocalEndpoint) -> bool {
        let is_same = |it: &LocalEndpoint| (it.vni, it.mac) == (endpoint.vni, endpoint.mac);
        let runtime = self.current.runtime();
        runtime.is_ok_and(|it| it.read(|machine| machine.endpoints().iter().any(is_same)))
    }

    /// Returns whether the node has a policy from Kubernetes, which may be a restored one.
    pub fn has_kubernetes_policies(&self) -> bool {
        let has_any = |machine: &NodeMachine| {
            let mut ids = machine.policies().set().policies.keys();
            ids.any(|id| id.source == PolicySource::Kubernetes)
        };
        self.current.runtime().is_ok_and(|it| it.read(has_any))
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
