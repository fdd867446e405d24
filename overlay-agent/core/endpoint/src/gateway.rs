//! Gateways: the endpoints that connect a host itself to a network. Other nodes treat a gateway
//! like any other endpoint.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_cluster::{
    id::NodeId,
    names::Labels,
    network::{
        connectivity::ConnectivityOptions, floating::floating_by_address, networks::ClusterNetwork,
    },
    replicated::view::ClusterView,
};
use overlay_dataplane::{
    desired::{Exposure, LocalEndpoint, NetnsRef},
    endpoint_name::gateway_name,
};
use overlay_ebpf::abi::{GATEWAY_MAC, MacAddr, PeerIndex, Vni};
use overlay_gossip::record::MAX_NAME_LEN;
use overlay_primitives::address::{
    family::{self, Family, bounds},
    subnet::Subnet,
};

use super::{
    attach::{EndpointRequest, LocalEndpoints, leases::is_leased},
    host::HostOptions,
    route::Route,
};

/// The owner string of the address reservations that keep a host's gateway in place even when the
/// host has no other endpoint in the network.
pub const RESERVATION_OWNER: &str = "gateway of this host";

/// Returns the MAC address of a node's gateway. Other nodes use it to distinguish the gateway from
/// the node's other endpoints.
pub const fn gateway_mac(node: PeerIndex) -> MacAddr {
    let [a, b, c, d] = node.get().to_be_bytes();
    let [local, gateway] = GATEWAY_MAC;
    MacAddr([local, gateway, a, b, c, d])
}

/// Whether the MAC address `endpoint` belongs to the gateway of `node`.
pub fn is_gateway_of(view: &ClusterView, node: &NodeId, endpoint: MacAddr) -> bool {
    view.peers
        .get(node)
        .is_some_and(|peer| gateway_mac(peer.index) == endpoint)
}

/// Whether the endpoint's network exists in `view`. An endpoint can outlive its network, and the VNI
/// may have been reused, so the network must contain the endpoint's addresses. For a gateway, the
/// network's options and subnets must match. An ingress-only gateway fits any network.
pub fn has_network(view: &ClusterView, endpoint: &LocalEndpoint) -> bool {
    view.networks.get(&endpoint.vni).is_some_and(|network| {
        if !endpoint.is_gateway() {
            let mut addresses = endpoint.addresses.iter();
            return addresses.all(|(address, _)| network.subnet_of(*address).is_some());
        }
        let is_known = |own| network.prefixes().any(|it| it == own);
        endpoint.is_ingress_only()
            || (ConnectivityOptions::from_labels(&network.labels).gateway
                && endpoint.addresses.len() == network.subnets.len()
                && endpoint.subnets().all(is_known))
    })
}

/// Returns a node's VTEP address inside `subnet`, if there is one. A host route to the subnet would
/// make that node unreachable.
pub fn hidden_vtep(view: &ClusterView, subnet: &Subnet) -> Option<IpAddr> {
    let mut vteps = view
        .peers
        .values()
        .flat_map(|peer| peer.contact.vteps.iter());
    vteps.find(|vtep| subnet.net().contains(vtep))
}

impl LocalEndpoints {
    pub fn gateway(&self, vni: Vni) -> Option<&LocalEndpoint> {
        self.iter().find(|it| it.vni == vni && it.is_gateway())
    }

    /// Returns the addresses that are reserved for this host's gateway in network `vni`.
    pub fn reserved_gateway_addresses(&self, vni: Vni) -> impl Iterator<Item = IpAddr> {
        let reserved = self
            .reservations()
            .filter(move |it| it.vni == vni && it.owner == RESERVATION_OWNER);
        reserved.map(|it| it.address)
    }

    /// Returns the host's options in network `vni`, or `None` unless the host itself is attached.
    pub fn host_options(&self, vni: Vni) -> Option<&HostOptions> {
        let mut reserved = self.reservations();
        let found = reserved.find(|it| it.vni == vni && it.owner == RESERVATION_OWNER);
        found.map(|it| &it.host)
    }

    /// Returns the networks in which this host needs a gateway: those with the gateway option in
    /// which it has an endpoint or a gateway reservation, or is a route's router.
    pub fn desired_gateways(&self, view: &ClusterView) -> BTreeSet<Vni> {
        let used = self
            .iter()
            .filter(|it| !it.is_gateway() && has_network(view, it));
        let used = used.map(|it| it.vni);
        let reserved = self
            .reservations()
            .filter(|it| it.owner == RESERVATION_OWNER);
        let mut all: BTreeSet<_> = used.chain(reserved.map(|it| it.vni)).collect();
        let networks = view.networks.keys().copied();
        all.extend(networks.filter(|vni| Route::served_by(view, *vni).next().is_some()));
        all.retain(|vni| {
            view.networks
                .get(vni)
                .is_some_and(|it| ConnectivityOptions::from_labels(&it.labels).gateway)
        });
        all
    }

    /// Builds the attach request for an [ingress-only](LocalEndpoint::is_ingress_only) gateway in
    /// `network`. Returns `None` if this node is not a member.
    pub fn ingress_gateway_request(
        &self,
        view: &ClusterView,
        network: &ClusterNetwork,
    ) -> Option<EndpointRequest> {
        Some(EndpointRequest {
            addresses: Vec::new(),
            all_addresses: true,
            ..self.plain_gateway_request(view, network)?
        })
    }

    /// Builds the attach request for this host's gateway in `network`. Returns `None` if this node
    /// is not a member.
    pub fn gateway_request(
        &self,
        view: &ClusterView,
        network: &ClusterNetwork,
    ) -> Option<EndpointRequest> {
        let request = self.plain_gateway_request(view, network)?;
        Some(match self.host_options(network.vni) {
            Some(options) => options.apply(request),
            None => request,
        })
    }

    /// Like [`Self::gateway_request`], but without the host's options.
    pub fn plain_gateway_request(
        &self,
        view: &ClusterView,
        network: &ClusterNetwork,
    ) -> Option<EndpointRequest> {
        let own = view.peers.get(&view.node)?;
        let (vni, services) = (network.vni, self.service_index(view));
        let address = |subnet: &Subnet| {
            let reserved = self
                .reserved_gateway_addresses(vni)
                .filter(|it| network.subnet_of(*it).is_some())
                .find(|it| Family::from_address(*it) == subnet.family());
            reserved.or_else(|| {
                let address = default_gateway_address(subnet, own.index)?;
                let is_reserved = self
                    .reservations()
                    .any(|it| (it.vni, it.address) == (vni, address));
                let is_leased_here = view.is_leased_to(&view.node, vni, address) && !is_reserved;
                let is_free = || {
                    !is_leased(view, vni, address)
                        && services.at((vni, address)).next().is_none()
                        && floating_by_address(&view.rows, vni, address).is_none()
                };
                (is_leased_here || is_free()).then_some(address)
            })
        };
        let mut name = format!("host-{}", own.name);
        name.truncate(MAX_NAME_LEN);
        Some(EndpointRequest {
            network: network.name.to_string(),
            name: name.trim_end_matches('-').to_owned(),
            netns: NetnsRef::Host,
            interface: gateway_name(vni),
            mac: Some(gateway_mac(own.index)),
            addresses: network.subnets.values().filter_map(address).collect(),
            all_addresses: false,
            routes: Vec::new(),
            labels: Labels::default(),
            exposed: Exposure::default(),
            managed: true,
        })
    }
}

/// Returns the preferred address for a node's gateway: the last address of the allocation range
/// minus the node index. The start of the range is avoided, because users tend to choose those
/// addresses for their containers.
fn default_gateway_address(subnet: &Subnet, node: PeerIndex) -> Option<IpAddr> {
    let (first, last) = bounds(&subnet.range());
    let number = last
        .checked_sub(node.get().into())
        .filter(|number| *number >= first)?;
    Some(family::address_from_u128(subnet.family(), number))
        .filter(|address| subnet.is_usable(*address))
}
