//! Decides which of the subnets that hosts own this host forwards, and which it routes.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use ipnet::IpNet;
use overlay_cluster::{id::NodeId, identity::Role};
use overlay_dataplane::routing::{Lans, Routing};
use overlay_endpoint::{attach::LocalEndpoints, gateway::is_gateway_of, owned::SubnetGrant};
use overlay_primitives::address::{family::Family, scope::is_public};

use super::subnets::RoutedSubnets;
use crate::reachability::Reachability;

/// Fills in [`Routing::lan_subnets`] and the [`Lans`] of each gateway.
pub(crate) fn assign(
    routing: &mut Routing,
    subnets: &RoutedSubnets,
    local: &LocalEndpoints,
    reachability: Reachability<'_>,
) {
    routing.lan_subnets = routed_lans(subnets, local, reachability);
    for gateway in &mut routing.gateways {
        let mut lans = Lans::default();
        for owned in routing.owned.iter().filter(|it| it.vni == gateway.vni) {
            if owned.mac == gateway.mac {
                lans.own.insert(owned.subnet);
            } else if routing.lan_subnets.contains_key(&owned.subnet) {
                lans.remote.insert(owned.subnet, owned.via);
            }
        }
        gateway.lans = lans;
    }
}

fn routed_lans(
    subnets: &RoutedSubnets,
    local: &LocalEndpoints,
    reachability: Reachability<'_>,
) -> BTreeMap<IpNet, IpNet> {
    let view = &reachability.shared.view;
    let members = LazyCell::new(|| {
        let routes = view
            .peers
            .keys()
            .filter_map(|it| reachability.peer_route(it));
        BTreeSet::from_iter(routes.filter_map(|it| Some(it.address?.ip())))
    });
    let routed = |(holder, grant): &(NodeId, SubnetGrant)| {
        let lan = grant.subnet;
        // The host of a gateway that exists only for containers has not joined the network.
        let options = local.host_options(grant.network)?;
        subnets.filter.check(view, *holder, lan).ok()?;
        // A worker must not divert the hosts' internet traffic, unless the managers have listed the range.
        let is_trusted = view.peers.get(holder)?.role == Role::Manager
            || subnets.filter.worker_subnets.allowed.is_some()
            || is_private(lan);
        let is_routed = *holder != view.node
            && is_gateway_of(view, holder, grant.mac)
            && is_trusted
            && options.accepts_route(lan)
            // The route would capture the tunnel to a member in the LAN.
            && members.range(lan.network()..=lan.broadcast()).next().is_none();
        let mut own = view.networks.get(&grant.network)?.subnets.values();
        let family = Family::from_address(lan.addr());
        let own = own.find(|it| Family::from_address(it.gateway()) == family)?;
        is_routed.then_some((lan, own.net()))
    };
    subnets.grants.iter().filter_map(routed).collect()
}

/// No prefix that starts and ends in a private range contains a public address, unless it also
/// contains a special-use range, which no endpoint can own.
fn is_private(subnet: IpNet) -> bool {
    !is_public(subnet.network()) && !is_public(subnet.broadcast())
}
