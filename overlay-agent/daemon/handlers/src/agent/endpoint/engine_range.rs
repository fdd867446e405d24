//! Protects the IP addresses that a Docker daemon allocates without consulting the cluster.

use std::net::IpAddr;

use overlay_api::{ApiError, Code};
use overlay_cluster::network::{networks::ClusterNetwork, origin::ENGINE_ADDRESSES_LABEL};
use overlay_node_runtime::NodeRuntime;

/// Rejects an address in the range that the network's Docker daemon allocates from. Docker does not
/// check whether such an address is already in use.
pub fn check_outside_engine_range(
    network: &ClusterNetwork,
    address: IpAddr,
) -> Result<(), ApiError> {
    let mut subnets = network.subnets.values();
    let subnet = subnets.find(|subnet| subnet.net().contains(&address));
    match subnet {
        Some(subnet)
            if network.labels.get(ENGINE_ADDRESSES_LABEL).is_some()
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

/// Applies [`check_outside_engine_range`] to each address. Succeeds if `network` is unknown.
pub(crate) fn check_addresses(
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
    addresses.try_for_each(|address| check_outside_engine_range(network, address))
}
