//! Detaches the endpoints of containers that exit without notifying the agent.
//!
//! An endpoint is detached once its network namespace has been deleted. A namespace that was
//! specified by PID can outlive that process, for example if the process was a launcher. The agent
//! then tracks the namespace through another process in it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use overlay_dataplane::{
    desired::{LocalEndpoint, NetnsRef},
    endpoint_name::host_device_name,
};
use overlay_kernel::namespaces::netns::Netns;
use overlay_node_runtime::NodeRuntime;

use super::api::EndpointApi;
use crate::agent::{cluster::lookup::network_name, dns::resolvers::Resolvers};

/// Delay between the deletion of a network namespace and the detachment of its endpoint. Some
/// containers are recreated immediately under the same name.
const DETACH_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Watches the network namespaces of this node's endpoints.
pub struct NamespaceWatcher {
    pub(crate) endpoints: Arc<EndpointApi>,
    pub(crate) resolvers: Arc<Resolvers>,
}

impl NamespaceWatcher {
    /// Spawns a task that detaches the endpoints of exited containers until the node stops.
    pub(crate) fn spawn_exit_watcher(self: &Arc<Self>, runtime: &Arc<NodeRuntime>) {
        let (watcher, node) = (self.clone(), runtime.clone());
        runtime.spawn(async move {
            let mut outcomes = node.outcomes();
            loop {
                if outcomes.changed().await.is_err() {
                    return;
                }
                let (missing, moved) = {
                    let outcome = outcomes.borrow_and_update();
                    (outcome.missing_netns.clone(), outcome.moved.clone())
                };
                if missing.is_empty() && moved.is_empty() {
                    continue;
                }
                for endpoint in node.endpoints() {
                    if let Some(process) = moved.get(&host_device(&endpoint)) {
                        let netns = NetnsRef::Pid(*process);
                        node.set_endpoint_netns(&endpoint, netns.clone()).await;
                        watcher
                            .resolvers
                            .ensure_resolver(&LocalEndpoint { netns, ..endpoint })
                            .await;
                    }
                }
                if !missing.is_empty() {
                    watcher.detach_exited(&node, &missing).await;
                }
            }
        });
    }

    async fn detach_exited(&self, runtime: &NodeRuntime, missing: &BTreeSet<String>) {
        let mut exited = runtime.endpoints();
        exited.retain(|endpoint| missing.contains(&host_device(endpoint)));
        tokio::time::sleep(DETACH_GRACE_PERIOD).await;
        let still_missing = runtime.outcomes().borrow().missing_netns.clone();
        for endpoint in exited {
            let device = host_device(&endpoint);
            // During the grace period, a client may have detached this endpoint and attached
            // another container under the same name.
            let is_same = |now: &LocalEndpoint| {
                (now.vni, &now.name, &now.netns) == (endpoint.vni, &endpoint.name, &endpoint.netns)
            };
            if !runtime.endpoints().iter().any(is_same) {
                continue;
            }
            // A namespace that is identified by PID cannot reappear: if the PID exists again, an
            // unrelated process has reused it.
            let is_named = !matches!(endpoint.netns, NetnsRef::Pid(_));
            let is_back = is_named && Netns::open(&endpoint.netns).is_ok();
            if is_back || !still_missing.contains(&device) {
                // The recreated namespace has no DNS resolver yet.
                self.resolvers.ensure_resolver(&endpoint).await;
                continue;
            }
            let (name, network) = (&endpoint.name, network_name(runtime, endpoint.vni));
            tracing::info!(endpoint = %name, %network, "detaching an endpoint whose network namespace was deleted");
            if let Err(error) = self.endpoints.detach_now(network, name.clone()).await {
                tracing::warn!(endpoint = %name, %error, "failed to detach an endpoint whose network namespace was deleted");
            }
        }
    }
}

fn host_device(endpoint: &LocalEndpoint) -> String {
    host_device_name(endpoint.vni, endpoint.mac)
}
