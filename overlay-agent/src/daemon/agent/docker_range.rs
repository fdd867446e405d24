//! Protects the addresses that a Docker daemon allocates without asking the cluster.

use std::net::IpAddr;

use overlay_core::network::networks::ClusterNetwork;

use crate::{
    api::{ApiError, Code},
    daemon::node::NodeRuntime,
};

/// Label of a network whose first addresses the engine that made it gives by itself: the node of that engine, or of release
/// 0.3 `true`.
pub const DOCKER_IPAM_LABEL: &str = "overlay.engine-addresses";

/// Refuses an address that the engine which made the network gives by itself: it asks nobody whether somebody has it.
pub fn check_outside_docker_range(
    network: &ClusterNetwork,
    address: IpAddr,
) -> Result<(), ApiError> {
    let mut subnets = network.subnets.values();
    let subnet = subnets.find(|subnet| subnet.net().contains(&address));
    match subnet {
        Some(subnet)
            if network.labels.get(DOCKER_IPAM_LABEL).is_some()
                && !subnet.range().contains(&address) =>
        {
            Err(ApiError::new(
                Code::Conflict,
                format!(
                    "address {address} is reserved for the Docker daemon on the host where \
                     `docker network create` ran"
                ),
                format!("choose an address in {}", subnet.range()),
            ))
        }
        _ => Ok(()),
    }
}

/// Refuses addresses that a container engine gives by itself.
pub(super) fn check_addresses(
    runtime: &NodeRuntime,
    network: &str,
    addresses: impl IntoIterator<Item = IpAddr>,
) -> Result<(), ApiError> {
    let view = runtime.view();
    let mut networks = view.networks.values();
    let Some(network) = networks.find(|known| known.name.as_str() == network) else {
        return Ok(());
    };
    let mut addresses = addresses.into_iter();
    addresses.try_for_each(|address| check_outside_docker_range(network, address))
}
