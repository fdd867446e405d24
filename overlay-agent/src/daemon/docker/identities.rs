//! Gives each endpoint the labels of its container, by which network policies select it.
//!
//! Docker's plugin calls do not include these labels, so an endpoint's identity is pending until the
//! agent has read them from the Docker API. Policies isolate the endpoint in the meantime.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use overlay_core::policy::EndpointIdentity;
use tokio::time::timeout;

use super::{
    Driver,
    client::DockerNetwork,
    protocol::{DockerId, EndpointRef},
};

/// Maximum time for which `Join` delays a container until its rules are in the kernel. A Docker
/// daemon that is starting does not serve its API until its containers run.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

impl Driver {
    /// Tries to install the rules of a joining container before its process starts.
    pub(super) async fn identify_before_start(self: &Arc<Self>, at: &EndpointRef) {
        let (driver, at) = (self.clone(), at.clone());
        // A task, because a timeout must not interrupt a rename.
        let identified = tokio::spawn(async move {
            driver.name_from_container(&at).await;
            if let Ok(runtime) = driver.agent.current.runtime() {
                runtime.wait_until_applied().await;
            }
        });
        let _timed_out = timeout(JOIN_TIMEOUT, identified).await;
    }

    /// Reads the labels of the containers in `network` whose endpoints are still pending.
    pub(super) async fn identify_pending_endpoints(&self, network: &DockerNetwork) {
        for (id, _) in self.ids.endpoints() {
            if let Some((_, container)) = network.container(&id) {
                self.identify_if_pending(&id, &container.name).await;
            }
        }
    }

    /// Reads the labels of the named container, unless its endpoint already has an identity.
    pub(super) async fn identify_if_pending(&self, id: &DockerId, container: &str) {
        let Ok(Some(endpoint)) = self.endpoint(id).await else {
            return;
        };
        if endpoint.exposed.identity != EndpointIdentity::Pending {
            return;
        }
        match self.docker.container_labels(container).await {
            Ok(Some(labels)) => self.set_container_labels(id, &labels).await,
            Ok(None) => tracing::debug!(container, "the Docker daemon does not list the container"),
            Err(error) => tracing::debug!(container, %error, "failed to read a container's labels"),
        }
    }

    pub(super) async fn set_container_labels(
        &self,
        id: &DockerId,
        labels: &BTreeMap<String, String>,
    ) {
        let _guard = self.ids.endpoint_lock(id).lock().await;
        let Ok(Some(endpoint)) = self.endpoint_locked(id) else {
            return;
        };
        if let Err(error) = self.agent.set_container_labels(&endpoint, labels).await {
            tracing::warn!(endpoint = %endpoint.name, %error, "failed to store the labels of a container");
        }
    }
}
