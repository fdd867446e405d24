//! Plans the reservations that keep the swarm from allocating the subnets of the cluster's other
//! networks, and the subnets that this host routes.

use ipnet::IpNet;
use overlay_primitives::address::family::nets_overlap;

use super::{Action, Snapshot, Step};
use crate::client::ownership::{any_reserved_subnet, reservation_name, reserved_subnet};

/// The prefix length of the subnets that a swarm allocates by default.
const SWARM_PREFIX: u8 = 24;
/// Maximum number of routes to reserve. A host that runs BGP can have thousands.
const MAX_ROUTES: usize = 64;

pub fn changes(snapshot: &Snapshot) -> Vec<Step> {
    let default_pool = [IpNet::new_assert([10, 0, 0, 0].into(), 8)];
    let pools = match snapshot.swarm.default_addr_pool.as_slice() {
        [] => &default_pool,
        pools => pools,
    };
    // Reserving a whole pool would also stop Docker's own driver.
    let is_in_pool = |it: &IpNet| pools.iter().any(|pool| pool.contains(it) && pool != it);
    let others = snapshot.known.networks.values();
    let others = others.filter(|network| snapshot.own_id(network).is_none());
    let subnets = Vec::from_iter(
        others
            .flat_map(|it| it.outer_subnets())
            .map(|it| it.net())
            .filter(is_in_pool),
    );
    let routes = snapshot
        .host_routes
        .iter()
        .filter_map(|route| IpNet::new(route.addr(), route.prefix_len().min(SWARM_PREFIX)).ok());
    let mut routes = IpNet::aggregate(&routes.map(|it| it.trunc()).filter(is_in_pool).collect());
    routes.truncate(MAX_ROUTES);

    let mut taken = Vec::new();
    for network in &snapshot.swarm_networks {
        // Docker lists a network's subnets only after the swarm has allocated them.
        taken.extend(network.subnets().chain(any_reserved_subnet(network)));
    }
    // The managers have different routes, so each one owns the reservations of its routes.
    let node = format!("{}/{}", snapshot.cluster_id, snapshot.node_id);
    let mut steps = Vec::new();
    for (owner, needed) in [(&snapshot.cluster_id, subnets), (&node, routes)] {
        for network in &snapshot.swarm_networks {
            if let Some(subnet) = reserved_subnet(network, owner)
                && !needed.iter().any(|it| it.contains(&subnet))
            {
                steps.push(Step {
                    goal: format!("release subnet {subnet} in Docker Swarm"),
                    network: network.name.clone(),
                    action: Action::RemoveReservation(network.id.clone()),
                });
            }
        }
        for whole in needed {
            for subnet in free_parts(whole, &taken) {
                taken.push(subnet);
                steps.push(Step {
                    goal: format!("reserve subnet {subnet} in Docker Swarm"),
                    network: reservation_name(subnet),
                    action: Action::Reserve(subnet, owner.clone()),
                });
            }
        }
    }
    steps
}

/// Returns the largest parts of `subnet` that overlap none of `taken`.
fn free_parts(subnet: IpNet, taken: &[IpNet]) -> Vec<IpNet> {
    let taken = Vec::from_iter(taken.iter().copied().filter(|it| nets_overlap(it, &subnet)));
    if taken.is_empty() {
        return vec![subnet];
    }
    if taken.iter().any(|it| it.contains(&subnet)) {
        return Vec::new();
    }
    let halves = subnet
        .subnets(subnet.prefix_len() + 1)
        .into_iter()
        .flatten();
    halves.flat_map(|half| free_parts(half, &taken)).collect()
}
