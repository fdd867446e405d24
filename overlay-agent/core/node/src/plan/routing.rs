//! Derives the gateways, published ports and owned subnets of this node's data plane.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_cluster::{
    id::NodeId,
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
    replicated::view::ClusterView,
};
use overlay_dataplane::{
    desired::{LocalEndpoint, RemoteEndpoint},
    endpoint_name::host_device_name,
    routing::{Gateway, Ingress, OwnedSubnet, Routing},
};
use overlay_endpoint::{gateway::is_gateway_of, owned::SubnetGrant};
use overlay_primitives::{address::coalesce::coalesce, shared_map::SharedSet};

use super::subnets::RoutedSubnets;

/// Builds the routing part of the desired data plane. Every endpoint in `local` must belong to a
/// network in `view`.
pub(super) fn desired_routing(
    view: &ClusterView,
    subnets: &RoutedSubnets,
    local: &[LocalEndpoint],
    remote: &SharedSet<RemoteEndpoint>,
) -> Routing {
    let mut grants = Vec::from_iter(subnets.grants.iter().cloned());
    grants.retain(|(holder, grant)| !subnets.filter.is_inside_lan(view, *holder, grant));
    let gateways = local.iter().filter(|endpoint| endpoint.is_gateway());
    let mut gateways: Vec<_> = gateways
        .map(|own| desired_gateway(view, own, local, &grants))
        .collect();
    for gateway in &mut gateways {
        gateway.granted.extend(subnets.blocked_for_endpoints());
    }
    let networks = view.networks.values().filter(|_| !gateways.is_empty());
    let hosted = BTreeSet::from_iter(local.iter().map(|it| it.vni));
    Routing {
        gateway_subnets: subnets.gateway_subnets.clone(),
        cluster_subnets: networks.flat_map(ClusterNetwork::prefixes).collect(),
        grown_subnets: (hosted.iter().map(|vni| &view.networks[vni]))
            .filter(|it| it.added_subnets().next().is_some())
            .flat_map(|it| it.prefixes().map(move |subnet| (it.vni, subnet)))
            .collect(),
        gateways,
        owned: active_owned_subnets(view, subnets, local, remote),
        // `NodeMachine` fills in the following fields from its cached values.
        lan_subnets: Default::default(),
        routers: Default::default(),
        services: Default::default(),
        floating: Vec::new(),
        pending_subnets: BTreeSet::new(),
        orchestrated: None,
        closed_ingress: None,
        chained: (local.iter().filter(|it| !it.exposed.chained.is_empty()))
            .map(|it| (host_device_name(it.vni, it.mac), it.exposed.chained))
            .collect(),
    }
}

fn desired_gateway(
    view: &ClusterView,
    own: &LocalEndpoint,
    local: &[LocalEndpoint],
    grants: &[(NodeId, SubnetGrant)],
) -> Gateway {
    let network = &view.networks[&own.vni];
    let mut ports = Vec::new();
    for endpoint in local.iter().filter(|it| it.vni == own.vni) {
        let ranges = coalesce(endpoint.exposed.ports.clone());
        for &(to, _) in &endpoint.addresses {
            let published = ranges.iter().filter(|port| port.serves(to));
            ports.extend(published.map(|port| (*port, to)));
        }
    }
    let subnets = network.all_subnets().filter(|_| !own.is_ingress_only());
    let mut addresses = Vec::from_iter(subnets.map(|it| it.gateway()));
    // A widened subnet shares the gateway of the subnet within it.
    let mut seen = BTreeSet::new();
    addresses.retain(|it| seen.insert(*it));
    Gateway {
        vni: own.vni,
        mac: own.mac,
        addresses,
        egress: ConnectivityOptions::from_labels(&network.labels).has_gateway_egress()
            && !own.is_ingress_only(),
        ports,
        // `NodeMachine` fills this in from its list of the host's sockets.
        kept_sockets: BTreeSet::new(),
        // `NodeMachine` fills this in from the host's options.
        host_forwarding: Default::default(),
        granted: grants.iter().map(|(_, grant)| grant.subnet).collect(),
        // `NodeMachine` fills this in from the active subnets.
        lans: Default::default(),
        // `NodeMachine` fills this in from the host's options.
        resolves_names: false,
        has_routes: false,
        // `NodeMachine` adds the published ports of services.
        ingress: Ingress {
            is_exclusive: own.is_ingress_only(),
            ..Ingress::default()
        },
    }
}

/// Returns the granted subnets whose owning container currently exists on the node that holds the
/// grant, except those that this node refuses to route. [`crate::routers`] adds the subnets of hosts.
fn active_owned_subnets(
    view: &ClusterView,
    subnets: &RoutedSubnets,
    local: &[LocalEndpoint],
    remote: &SharedSet<RemoteEndpoint>,
) -> Vec<OwnedSubnet> {
    let owned = |(node, grant): &(NodeId, SubnetGrant)| {
        let &SubnetGrant {
            network: vni,
            subnet,
            mac,
            ..
        } = grant;
        subnets.filter.check(view, *node, subnet).ok()?;
        let has_same_family = |address: &IpAddr| address.is_ipv4() == subnet.addr().is_ipv4();
        let via = if *node == view.node {
            let mut owners = local.iter().filter(|it| it.exposed.owns.contains(&subnet));
            let owner = owners.find(|it| (it.vni, it.mac) == (vni, mac))?;
            owner
                .addresses
                .iter()
                .map(|(address, _)| *address)
                .find(has_same_family)?
        } else {
            let peer = view.peers.get(node)?.index;
            let mut owners = remote.group((vni, peer, mac), |it| (it.vni, it.peer, it.mac));
            let owner = owners.next()?;
            owner.addresses.iter().copied().find(has_same_family)?
        };
        Some(OwnedSubnet {
            vni,
            subnet,
            mac,
            via,
        })
    };
    let grants = subnets.grants.iter();
    let of_containers = grants.filter(|(node, grant)| !is_gateway_of(view, node, grant.mac));
    of_containers.filter_map(owned).collect()
}
