//! Creates Docker's bridge `docker_gwbridge` before the first container needs it.
//!
//! Docker would create the bridge after its last call to the driver, which is too late for the
//! agent to [hold](overlay_dataplane::compile::bridge) the container's first packets.

use std::time::Duration;

use overlay_cluster::network::{connectivity::ConnectivityOptions, networks::ClusterNetwork};
use overlay_dataplane::engine_bridge::ENGINE_BRIDGE;
use overlay_kernel::devices::endpoint_link::interface_exists;
use serde_json::json;
use tokio::{sync::Mutex, time::timeout};

use super::{Driver, Scope};

/// The option of a Docker bridge network that names its device.
pub const DEVICE_OPTION: &str = "com.docker.network.bridge.name";
/// A Docker daemon that is starting does not serve its API until its containers run.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes other containers wait for the bridge. Docker would otherwise try to create it too.
static CREATION: Mutex<()> = Mutex::const_new(());

impl Driver {
    /// Creates the bridge with Docker's own options, if a policy may select a new endpoint in
    /// `network` and its container may use the bridge.
    pub(super) async fn ensure_bridge(&self, network: &ClusterNetwork, publishes_ports: bool) {
        let uses_gateway = self.scope != Scope::Swarm
            && ConnectivityOptions::from_labels(&network.labels).has_gateway_egress();
        let may_use_bridge =
            publishes_ports || (self.egress_setting().allows(network) && !uses_gateway);
        if !may_use_bridge || !self.agent.has_policies(network.vni) {
            return;
        }
        let create = async {
            let _guard = CREATION.lock().await;
            if interface_exists(ENGINE_BRIDGE) {
                return Ok(());
            }
            let spec = json!({
                "Name": ENGINE_BRIDGE,
                "Driver": "bridge",
                "CheckDuplicate": true,
                "EnableIPv6": false,
                "Options": {
                    DEVICE_OPTION: ENGINE_BRIDGE,
                    "com.docker.network.bridge.enable_icc": "false",
                    "com.docker.network.bridge.enable_ip_masquerade": "true",
                },
            });
            self.docker.create_network(&spec).await
        };
        let error = match timeout(CREATE_TIMEOUT, create).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(%error, "failed to create the Docker network docker_gwbridge; network policies may miss the container's first packets on that bridge");
    }
}
