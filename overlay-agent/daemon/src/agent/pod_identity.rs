//! Gives the controller access to the local endpoints.

use overlay_dataplane::desired::LocalEndpoint;
use overlay_node::NodeMachine;
use overlay_policy::PolicySource;

use super::kubernetes::KubernetesHandle;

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
            let mut ids = machine.policy_set().policies.keys();
            ids.any(|id| id.source == PolicySource::Kubernetes)
        };
        self.current.runtime().is_ok_and(|it| it.read(has_any))
    }
}
