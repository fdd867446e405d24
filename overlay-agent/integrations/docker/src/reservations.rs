//! Keeps Docker from allocating the subnets of the cluster's networks.
//!
//! Neither a Docker daemon nor a swarm can exclude a subnet from its pools. The agent therefore
//! occupies the subnet with an unused Docker network, which is called a reservation.

use ipnet::IpNet;
use overlay_api::status::Problem;
use overlay_cluster::network::{
    egress_default::EgressSetting, networks::ClusterNetwork, origin::is_orchestrated,
};
use overlay_control::prepare::placeholder::is_unnamed;
use overlay_dataplane::engine_bridge::ENGINE_BRIDGE;
use overlay_primitives::{
    diagnostic::{ProblemCode, Subject},
    ownership::Owned,
};
use serde_json::{Value, json};

use super::Driver;
use crate::{
    agent::Networks,
    client::{
        DockerNetwork,
        ownership::{
            NetworkMark, OWNER_LABEL, RESERVED_SUBNET_LABEL, reservation_name, reserved_subnet,
        },
    },
    protocol::DRIVER,
};

/// Builds the body of the Docker API request that reserves `subnet` in a swarm.
pub fn swarm_request(subnet: IpNet, owner: &str) -> Value {
    json!({
        "Name": reservation_name(subnet),
        "CheckDuplicate": true,
        "Driver": "overlay",
        "IPAM": {"Driver": "default", "Config": [{"Subnet": subnet}]},
        "Labels": {RESERVED_SUBNET_LABEL: subnet, OWNER_LABEL: owner},
    })
}

/// Like [`swarm_request`], but for one Docker daemon. The bridge has no address, so the host gets
/// neither a route nor a NAT rule for the subnet.
fn local_request(subnet: IpNet, cluster: &str) -> Value {
    let mut request = swarm_request(subnet, cluster);
    request["Driver"] = "bridge".into();
    request["Options"] = json!({
        "com.docker.network.bridge.inhibit_ipv4": "true",
        "com.docker.network.bridge.enable_ip_masquerade": "false",
    });
    request
}

/// Returns whether `subnet` is one that Docker picks when the user specifies none, according to
/// Docker's built-in `default-address-pools`.
fn is_docker_default_pool(subnet: &IpNet) -> bool {
    let pools = [([172, 16, 0, 0], 12, 16), ([192, 168, 0, 0], 16, 20)];
    pools.iter().any(|&(address, prefix, size)| {
        let pool = IpNet::new_assert(address.into(), prefix);
        pool.contains(subnet) && subnet.prefix_len() == size
    })
}

impl Driver {
    /// Reserves the subnets that another Docker daemon took from its default pools, which all
    /// daemons have in common. Returns a problem for each subnet that this daemon's egress needs.
    pub(super) async fn reserve_local_pools(
        &self,
        networks: &Networks,
        docker_networks: &[DockerNetwork],
    ) -> Vec<Problem> {
        let Some(cluster) = self.agent.cluster_id() else {
            return Vec::new();
        };
        let shared = networks.values();
        let pools: Vec<_> = shared
            .filter(|network| !is_orchestrated(network) && !is_unnamed(network))
            .flat_map(|network| network.prefixes().map(move |it| (network, it)))
            .filter(|(_, subnet)| is_docker_default_pool(subnet))
            .collect();
        let local = docker_networks.iter().filter(|it| !it.is_swarm());
        for network in local.clone() {
            if let Some(subnet) = reserved_subnet(network, &cluster)
                && !pools.iter().any(|(_, used)| *used == subnet)
                && let Ok(owned) =
                    Owned::check(network.clone(), NetworkMark::ReservationOf(&cluster))
                && let Err(error) = self.docker.remove_network(&owned).await
            {
                tracing::debug!(%subnet, %error, "failed to remove the reservation of a subnet");
            }
        }
        let mut problems = Vec::new();
        for (network, subnet) in pools {
            let holder =
                (local.clone()).find(|it| it.ipam.driver != DRIVER && it.overlaps(&subnet));
            match holder {
                Some(holder) if holder.name == ENGINE_BRIDGE => {
                    problems.extend(bridge_problem(network, self.egress_setting()))
                }
                Some(_) => {}
                // The user may be about to create the network again.
                None if self.was_recently_removed(network.vni) => {}
                None => {
                    let request = local_request(subnet, &cluster);
                    if let Err(error) = self.docker.create_network(&request).await {
                        tracing::debug!(%subnet, %error, "failed to reserve a subnet in Docker");
                    }
                }
            }
        }
        problems
    }
}

/// Returns the problem of a network whose subnet Docker's gateway bridge has too, unless the
/// network's containers do without that bridge.
fn bridge_problem(network: &ClusterNetwork, egress: EgressSetting) -> Option<Problem> {
    let name = &network.name;
    egress.allows(network).then(|| {
        Problem::of(
            ProblemCode::DOCKER_NETWORK_SUBNET_TAKEN,
            format!(
                "containers cannot start in network {name} on this host, because Docker's bridge \
             {ENGINE_BRIDGE} has the same subnet"
            ),
        )
        .with_remedy(format!(
            "recreate network {name} with `--subnet` or `--ipam-driver {DRIVER}`"
        ))
        .with_subjects([Subject::network(name)])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_default_pools_are_recognized() {
        for (subnet, expected) in [
            ("172.18.0.0/16", true),
            ("192.168.16.0/20", true),
            ("172.18.5.0/24", false),
            ("10.0.9.0/24", false),
            ("fd00:9::/64", false),
        ] {
            let subnet = subnet.parse().unwrap();
            assert_eq!(is_docker_default_pool(&subnet), expected, "{subnet}");
        }
    }
}
