//! Reads and restores the endpoints of pods, and exchanges the reports of
//! [`crate::decisions::pod_events`] through gossip.

use overlay_api::ApiError;
use overlay_cluster::id::NodeId;
use overlay_dataplane::{desired::LocalEndpoint, endpoint_name::host_device_name};
use overlay_endpoint::{
    attach::{EndpointRequest, leases::address_of_another_node},
    gateway::has_network,
};
use overlay_handlers::agent::cluster::lookup::network_name;

use super::KubernetesHandle;
use crate::decisions::pod_events::DisconnectedPods;

pub struct AttachedEndpoint {
    pub endpoint: LocalEndpoint,
    pub network: String,
    /// Whether the endpoint lacks its interface, its network or its address.
    pub is_faulty: bool,
}

impl KubernetesHandle {
    /// Returns this member's ID and its endpoints. Returns `None` unless the member has an endpoint,
    /// because a member loses even its gateway only when it leaves or is evicted.
    pub fn member_endpoints(&self) -> Option<(NodeId, Vec<AttachedEndpoint>)> {
        let runtime = self.current.runtime().ok()?;
        let (view, endpoints) = (runtime.view(), runtime.endpoints());
        if endpoints.is_empty() || runtime.is_evicted() {
            return None;
        }
        let outcome = runtime.outcomes().borrow().clone();
        let describe = |endpoint: LocalEndpoint| {
            let device = host_device_name(endpoint.vni, endpoint.mac);
            AttachedEndpoint {
                network: network_name(&runtime, endpoint.vni),
                is_faulty: outcome.failed_endpoints.contains_key(&device)
                    || !has_network(&view, &endpoint)
                    || address_of_another_node(&view, &endpoint).is_some(),
                endpoint,
            }
        };
        Some((view.node, endpoints.into_iter().map(describe).collect()))
    }

    pub async fn attach_pod(&self, request: EndpointRequest) -> Result<(), ApiError> {
        let (runtime, _delay) = self.current.runtime_after_relocation().await?;
        let attached = self.endpoints.attach_container(&runtime, request).await;
        attached.map(drop)
    }

    /// Publishes this node's report, if the report has changed.
    pub fn publish_disconnected_pods(&self, report: &DisconnectedPods) {
        let Ok(runtime) = self.current.runtime() else {
            return;
        };
        let published = runtime.read(|it| it.node_row::<DisconnectedPods>(it.view().node));
        if *report != published.unwrap_or_default() {
            // The caller repeats this call.
            let _unpublished =
                runtime.update(|machine, now, rng| machine.publish_node_row(report, now, rng));
        }
    }

    /// Returns the report of each running member that has disconnected pods.
    pub fn disconnected_pods(&self) -> Vec<(NodeId, DisconnectedPods)> {
        let Ok(runtime) = self.current.runtime() else {
            return Vec::new();
        };
        runtime.read(|machine| {
            let mut up = machine.gossip().membership().up().clone();
            up.insert(machine.view().node);
            let report = |id: NodeId| Some((id, machine.node_row::<DisconnectedPods>(id)?));
            let reports = up.into_iter().filter_map(report);
            reports.filter(|it| !it.1.is_empty()).collect()
        })
    }
}
