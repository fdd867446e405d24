//! Decides which of the subnets that hosts own this host forwards, and which it routes.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use ipnet::IpNet;
use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane::routing::{Lans, Routing};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{attach::LocalEndpoints, gateway::is_gateway_of};
use overlay_primitives::address::family::{Family, nets_overlap};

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
                // A container can own a blocked LAN, but must not control a host's routing.
                && is_gateway_of(view, holder, grant.mac)
                && subnets.filter.may_divert_hosts(view, *holder, lan)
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
    let lans = (subnets.grants.iter()).filter(|(holder, it)| is_gateway_of(view, holder, it.mac));
    let own_grants = lans.clone().filter(|(holder, _)| *holder == view.node);
    let own_lans = Vec::from_iter(own_grants.map(|(_, it)| it.subnet));
    let granted = lans.filter(|(holder, grant)| {
        subnets.filter.check(view, *holder, grant.subnet).is_ok()
            && (subnets.filter).may_divert_hosts(view, *holder, grant.subnet)
    });
    let granted = granted.map(|(_, grant)| (grant.network, grant.subnet));
    let routed = |(vni, lan): (Vni, IpNet)| {
        // The host of a gateway that exists only for containers has not joined the network.
        let options = local.host_options(vni)?;
        let is_routed = !(own_lans.iter().chain(&options.owns)).any(|own| nets_overlap(own, &lan))
            && options.accepts_route(lan)
            // The route would capture the tunnel to a member in the LAN.
            && members.range(lan.network()..=lan.broadcast()).next().is_none();
        let mut own = view.networks.get(&vni)?.subnets.values();
        let family = Family::from_address(lan.addr());
        let own = own.find(|it| Family::from_address(it.gateway()) == family)?;
        is_routed.then_some((lan, own.net()))
    };
    let all = subnets.blocked_for_host().chain(granted);
    all.filter_map(routed).collect()
}
