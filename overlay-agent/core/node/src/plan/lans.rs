//! Decides which of the subnets that hosts own this host forwards, and which it routes.

use ipnet::IpNet;
use overlay_cluster::{id::NodeId, identity::Role};
use overlay_dataplane::routing::{Lans, OwnedSubnet, Routing};
use overlay_endpoint::{attach::LocalEndpoints, gateway::is_gateway_of};
use overlay_primitives::address::scope::is_public;

use super::subnets::RoutedSubnets;
use crate::reachability::Reachability;

/// Fills in [`Gateway::lans`](overlay_dataplane::routing::Gateway::lans).
pub(crate) fn assign(
    routing: &mut Routing,
    subnets: &RoutedSubnets,
    local: &LocalEndpoints,
    reachability: Reachability<'_>,
) {
    for gateway in &mut routing.gateways {
        // The host of a gateway that exists only for containers has not joined the network.
        let is_member = local.host_options(gateway.vni).is_some();
        let mut lans = Lans::default();
        for owned in routing.owned.iter().filter(|it| it.vni == gateway.vni) {
            if owned.mac == gateway.mac {
                lans.own.insert(owned.subnet);
            } else if is_member && may_route(owned, subnets, reachability) {
                lans.remote.insert(owned.subnet, owned.via);
            }
        }
        gateway.lans = lans;
    }
}

fn may_route(owned: &OwnedSubnet, subnets: &RoutedSubnets, reachability: Reachability<'_>) -> bool {
    let view = &reachability.shared.view;
    let mut grants = subnets.grants.iter();
    let Some((holder, _)) =
        grants.find(|(_, it)| (it.network, it.subnet) == (owned.vni, owned.subnet))
    else {
        return false;
    };
    // A worker must not divert the hosts' internet traffic, unless the managers have listed the range.
    let is_trusted = view
        .peers
        .get(holder)
        .is_some_and(|it| it.role == Role::Manager)
        || subnets.filter.worker_subnets.allowed.is_some()
        || is_private(owned.subnet);
    // The route would capture the tunnel to that member.
    let contains = |node: &NodeId| {
        let address = reachability.peer_route(node).and_then(|it| it.address);
        address.is_some_and(|it| owned.subnet.contains(&it.ip()))
    };
    is_gateway_of(view, holder, owned.mac) && is_trusted && !view.peers.keys().any(contains)
}

/// No prefix that starts and ends in a private range contains a public address, unless it also
/// contains a special-use range, which no endpoint can own.
fn is_private(subnet: IpNet) -> bool {
    !is_public(subnet.network()) && !is_public(subnet.broadcast())
}
