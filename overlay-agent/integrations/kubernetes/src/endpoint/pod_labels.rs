//! Keeps the identity and the labels of each local endpoint equal to those of its pod.
//!
//! An endpoint whose pod was deleted stays as it is, because the pod's containers may still run.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::Result;
use overlay_cni_host::labels;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::Vni;
use overlay_policy::{EndpointIdentity, LabelSet};
use tokio::time::sleep;

use crate::{
    MIN_SYNC_INTERVAL, POLL_INTERVAL,
    context::Context,
    decisions::pods::{PodInfo, Pods, Sandbox},
    kube_api::informer::Informer,
    policies::PolicyWatch,
};

/// Gives the endpoints of this Node's pods their identities.
pub(crate) struct PodIdentities {
    pub(crate) context: Arc<Context>,
    pub(crate) policies: Arc<PolicyWatch>,
    /// The pods of this Node.
    pub(crate) pods: Informer<PodInfo>,
}

impl PodIdentities {
    pub(crate) async fn sync_pod_labels(&self) {
        let mut pods = self.pods.subscribe();
        let mut namespaces = self.policies.namespaces.subscribe();
        // The endpoints at the last successful pass. Reset when a pod or a namespace changes.
        let mut verified = None;
        loop {
            let mut result = Ok(());
            if let (Some(network), Some(cached)) =
                (self.context.pod_network(), self.pods.snapshot())
            {
                let endpoints = self.context.agent.endpoints();
                if verified.as_ref() != Some(&endpoints) {
                    result = self.sync_endpoints(network.vni, &endpoints, &cached).await;
                    verified = result.is_ok().then_some(endpoints);
                }
            }
            self.context
                .report("pod labels", result.and(self.pods.check_health()));
            sleep(MIN_SYNC_INTERVAL).await;
            tokio::select! {
                () = pods.changed() => verified = None,
                () = namespaces.changed() => verified = None,
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Updates all endpoints, even if one of them fails. Returns the first error.
    async fn sync_endpoints(
        &self,
        pod_network: Vni,
        endpoints: &[LocalEndpoint],
        pods: &Pods,
    ) -> Result<()> {
        let mut result = Ok(());
        for endpoint in endpoints {
            let synced = self.sync_endpoint(pod_network, endpoint, pods).await;
            result = result.and(synced);
        }
        result
    }

    async fn sync_endpoint(
        &self,
        pod_network: Vni,
        endpoint: &LocalEndpoint,
        pods: &Pods,
    ) -> Result<()> {
        let (vni, name) = (endpoint.vni, endpoint.name.as_str());
        let Some(pod) = sandbox_of(endpoint, pod_network).and_then(|it| it.find_pod(pods)) else {
            return Ok(());
        };
        let Some(namespace) = self.policies.namespace_labels(&pod.identity.namespace) else {
            return Ok(());
        };
        let identity = &endpoint.exposed.identity;
        let is_current = matches!(identity, EndpointIdentity::Known(it) if *it == pod.identity);
        if !is_current && self.context.agent.is_attached(endpoint) {
            // The node must have the namespace's labels before it has a pod in that namespace.
            self.policies.publish_policies();
            let identity = pod.identity.clone();
            self.context.agent.set_identity(vni, name, identity).await?;
        }
        if vni == pod_network {
            let (own, inherited) = (to_map(&pod.identity.labels), to_map(&namespace));
            let desired = labels::desired_endpoint_labels(&endpoint.labels, &own, &inherited);
            if desired != endpoint.labels && self.context.agent.is_attached(endpoint) {
                self.context.agent.relabel(vni, name, desired).await?;
            }
        }
        Ok(())
    }
}

/// Returns `None` if the endpoint does not belong to a pod.
pub(crate) fn sandbox_of(endpoint: &LocalEndpoint, pod_network: Vni) -> Option<Sandbox<'_>> {
    let addresses = endpoint.addresses.iter().map(|(address, _)| *address);
    Some(Sandbox {
        name: labels::pod_of(&endpoint.labels)?,
        uid: endpoint.exposed.pod_uid.as_deref(),
        addresses: (endpoint.vni == pod_network).then(|| addresses.collect()),
    })
}

fn to_map(labels: &LabelSet) -> BTreeMap<String, String> {
    let owned = labels.iter().map(|(key, value)| (key.into(), value.into()));
    owned.collect()
}
