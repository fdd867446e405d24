//! The labels of a network that a container engine or an orchestrator has created.

use super::networks::ClusterNetwork;

/// The label of a network in which the Docker daemon that created it allocates the lowest
/// addresses. The label's value identifies that daemon's node. Release 0.3 wrote `true` instead.
pub const ENGINE_ADDRESSES_LABEL: &str = "overlay.engine-addresses";

/// Label that marks a network which belongs to Docker Swarm.
pub const SWARM_LABEL: &str = "overlay.swarm";

/// The label with the ID of the Swarm network.
pub const ORCHESTRATOR_ID_LABEL: &str = "overlay.swarm-network";

pub fn is_orchestrated(network: &ClusterNetwork) -> bool {
    network.labels.get(SWARM_LABEL).is_some()
}
