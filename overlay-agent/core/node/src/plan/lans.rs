//! Decides which of the subnets that hosts own this host forwards, and which it routes.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use ipnet::IpNet;
use overlay_cluster::{id::NodeId, identity::Role, replicated::view::ClusterView};
use overlay_dataplane::routing::{Lans, Routing};
use overlay_endpoint::{attach::LocalEndpoints, gateway::is_gateway_of, owned::SubnetGrant};
use overlay_primitives::address::{family::Family, scope::is_public};

use super::subnets::RoutedSubnets;
use crate::reachability::Reachability;

/// Fills in the [`Lans`] of each gateway, and the LANs without SNAT. [`Routing::owned`] must have the
/// routers in use.
pub(crate) fn assign(routing: &mut Routing, subnets: &RoutedSubnets, view: &ClusterView) {
    let owners = routing.owned.iter();
    let owners = BTreeMap::from_iter(owners.map(|it| ((it.vni, it.subnet, it.mac), it.via)));
    for gateway in &mut routing.gateways {
        let mut lans = Lans::default();
        for (holder, grant) in subnets
            .grants
            .iter()
            .filter(|it| it.1.network == gateway.vni)
        {
            let lan = grant.subnet;
            let Some(via) = owners.get(&(grant.network, lan, grant.mac)) else {
                continue;
            };
            if *holder == view.node && grant.mac == gateway.mac {
                lans.own.insert(lan);
                (routing.routers.lans_without_snat).extend(grant.without_snat.then_some(lan));
            } else if routing.lan_subnets.contains_key(&lan)
                && is_trusted(view, subnets, *holder, lan)
            {
                lans.remote.insert(lan, *via);
            }
        }
        gateway.lans = lans;
    }
}

/// Returns the value for [`Routing::lan_subnets`].
pub(crate) fn routed_lans(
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
    let own_grants = subnets
        .grants
        .iter()
        .filter(|(holder, _)| *holder == view.node);
    let own_lans = BTreeSet::from_iter(own_grants.map(|(_, it)| it.subnet));
    let routed = |(holder, grant): &(NodeId, SubnetGrant)| {
        let lan = grant.subnet;
        // The host of a gateway that exists only for containers has not joined the network.
        let options = local.host_options(grant.network)?;
        subnets.filter.check(view, *holder, lan).ok()?;
        let is_routed = !own_lans.contains(&lan)
            && !options.owns.iter().any(|own| own.contains(&lan))
            && is_gateway_of(view, holder, grant.mac)
            && is_trusted(view, subnets, *holder, lan)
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

/// A worker must not divert the hosts' internet traffic, unless the managers have listed the range.
fn is_trusted(view: &ClusterView, subnets: &RoutedSubnets, holder: NodeId, lan: IpNet) -> bool {
    (view.peers.get(&holder)).is_some_and(|it| it.role == Role::Manager)
        || subnets.filter.worker_subnets.allowed.is_some()
        || is_private(lan)
}

/// No prefix that starts and ends in a private range contains a public address, unless it also
/// contains a special-use range, which no endpoint can own.
fn is_private(subnet: IpNet) -> bool {
    !is_public(subnet.network()) && !is_public(subnet.broadcast())
}
