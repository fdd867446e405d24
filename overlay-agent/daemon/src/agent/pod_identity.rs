//! Lets the CNI handler get a new pod's identity from the Kubernetes controller, without linking the
//! Kubernetes client.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use overlay_api::ApiError;
use overlay_cni_host::{AddRequest, pod::PodRef};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_node::NodeMachine;
use overlay_policy::{EndpointIdentity, PolicySource};

use super::{Agent, cni::CniHandler, kubernetes::KubernetesHandle};

/// Looks up the pods that the container runtime starts.
pub trait PodResolver: Send + Sync {
    /// Returns the identity with which `pod` attaches to `network`. Fails with a retryable error if
    /// the pod would run without the protection of its policies.
    fn resolve<'a>(
        &'a self,
        pod: PodRef,
        network: &'a str,
    ) -> BoxFuture<'a, Result<ResolvedPod, ApiError>>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedPod {
    pub uid: Option<String>,
    pub identity: EndpointIdentity,
}

impl Agent {
    /// Sets the source of the pods' identities. Call this once, before the API accepts requests.
    pub fn set_pod_resolver(&self, resolver: Arc<dyn PodResolver>) {
        self.cni.pod_resolver.get_or_init(|| resolver);
    }
}

impl CniHandler {
    /// Adds the pod's identity to the request, if the container is a pod and the agent runs in
    /// Kubernetes.
    pub(super) async fn identify_pod(&self, add: &mut AddRequest) -> Result<(), ApiError> {
        if let (Some(resolver), Some(pod)) = (self.pod_resolver.get(), add.pod()) {
            let resolved = resolver.resolve(pod, &add.network).await?;
            add.pod_uid = resolved.uid;
            add.identity = resolved.identity;
        }
        Ok(())
    }
}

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
