//! Determines which nodes share a network with this node, and which of their endpoints it needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::{
    encryption::EncryptionStage,
    id::NodeId,
    member::Vteps,
    names::NodeName,
    replicated::view::{ClusterView, ViewPeer},
};
use overlay_dataplane::{
    desired::{LocalEndpoint, RelayLink, RemoteEndpoint, UdpRoute},
    path::{PathId, PathKind},
};
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_endpoint::{
    claims::AcceptedEndpoints,
    gateway::has_network,
    owner_table::{OwnerLists, missing_from},
};
use overlay_gossip::record::EndpointRecord;
use overlay_key_rotation::RotationMember;
use overlay_paths::traversal::{
    PeerRoute, RelayedRoute, RouteReason, Transport, is_stand_in, stand_in_vtep,
};
use overlay_primitives::shared_map::{SharedMap, SharedSet};

/// A node that has an endpoint in a network in which this node has one too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopologyPeer {
    pub node: NodeId,
    pub name: NodeName,
    /// `None` if the two nodes have no IP family in common, or the peer responds at no address.
    pub vtep: Option<IpAddr>,
    pub udp: Option<UdpRoute>,
    /// Whether a [`PeerRoute`] determines `vtep`, instead of the member list alone.
    pub has_route: bool,
    pub networks: BTreeSet<Vni>,
    /// Whether any of `networks` sends or accepts ESP.
    pub is_encrypted: bool,
}

impl TopologyPeer {
    /// Returns the inputs that determine the addresses of the peer's SAs.
    pub fn sa_ends(&self) -> (Option<IpAddr>, bool) {
        (self.vtep, self.udp.is_some_and(|it| it.uses_uplink()))
    }
}

/// The nodes that share a network with this node, and their endpoints in those networks.
#[derive(Debug, Clone, Default)]
pub struct PeerTopology {
    inputs: Inputs,
    /// The arguments of [`Self::set_routes`].
    private: Option<SocketAddr>,
    routes: SharedMap<NodeId, PeerRoute>,
    /// The arguments of [`Self::set_relays`].
    relays: BTreeSet<NodeId>,
    relayed: SharedMap<NodeId, RelayedRoute>,
    relay_links: SharedMap<PeerIndex, RelayLink>,
    peers: SharedMap<PeerIndex, TopologyPeer>,
    encrypted_peers: SharedMap<PeerIndex, RotationMember>,
    endpoints: SharedSet<RemoteEndpoint>,
}

/// Everything that the topology depends on.
#[derive(Debug, Clone, Default)]
struct Inputs {
    /// This node's VTEPs.
    vteps: Vteps,
    /// The stage of each network with a local endpoint. Empty if this node is not a member.
    hosted: BTreeMap<Vni, EncryptionStage>,
    members: SharedMap<NodeId, ViewPeer>,
    routes: SharedMap<NodeId, PeerRoute>,
    endpoints: OwnerLists<EndpointRecord>,
    /// `None` if this node is not a member.
    own: Option<NodeId>,
    relays: BTreeSet<NodeId>,
    relayed: SharedMap<NodeId, RelayedRoute>,
}

impl Inputs {
    /// Whether a hosted network needs the paths of this kind.
    fn uses(&self, network: &Vni, kind: PathKind) -> bool {
        let stage = self.hosted[network];
        stage.is_mixed() || PathKind::from_encrypted(stage.sends_esp()) == kind
    }

    /// Returns the entry of `node` in the topology, and its sorted endpoints.
    fn derive(&self, node: NodeId) -> Option<(PeerIndex, TopologyPeer, Vec<RemoteEndpoint>)> {
        let member = self.members.get(&node)?;
        let endpoints = self.endpoints.get(&node)?.iter();
        let endpoints = endpoints.filter(|it| self.hosted.contains_key(&it.vni));
        let networks: BTreeSet<_> = endpoints.clone().map(|it| it.vni).collect();
        if networks.is_empty() {
            return None;
        }
        let route = self.routes.get(&node);
        let vtep = match route {
            Some(route) => self.routed_vtep(member, route),
            None => common_vtep(&self.vteps, &member.contact.vteps),
        };
        // A member that advertised another's stand-in would make the whole data plane invalid.
        let is_translated = route.is_some_and(|it| it.reason == RouteReason::Nat);
        let vtep = vtep.filter(|it| is_translated || !is_stand_in(*it));
        let mut udp = route.zip(vtep).and_then(|(it, vtep)| udp_route(it, vtep));
        let (mut vtep, relayed) = (vtep, self.relayed.get(&node));
        if let Some(relayed) = relayed {
            let listed = common_vtep(&self.vteps, &member.contact.vteps);
            let listed = listed.filter(|it| relayed.expects_listed && !is_stand_in(*it));
            (vtep, udp) = Some(through_relay(member, relayed, vtep.or(listed), udp)).unzip();
        }
        let reachable = endpoints.filter(|_| vtep.is_some());
        let endpoints = reachable.map(|it| RemoteEndpoint {
            vni: it.vni,
            peer: member.index,
            mac: it.mac,
            addresses: it.ips.clone(),
        });
        let peer = TopologyPeer {
            node,
            name: member.name.clone(),
            vtep,
            udp,
            has_route: route.is_some() || relayed.is_some(),
            is_encrypted: networks
                .iter()
                .any(|vni| self.uses(vni, PathKind::Encrypted)),
            networks,
        };
        Some((member.index, peer, endpoints.collect()))
    }

    /// Returns the direct path to `node`, if either that node or this node is a relay.
    fn relay_link(&self, node: NodeId) -> Option<(PeerIndex, RelayLink)> {
        let own = self.own.filter(|own| *own != node)?;
        let (to_relay, forwards) = (self.relays.contains(&node), self.relays.contains(&own));
        let member = self.members.get(&node).filter(|_| to_relay || forwards)?;
        let route = match self.routes.get(&node) {
            Some(route) => *route,
            None if member.contact.is_placeholder(&node) => return None,
            None => PeerRoute::direct(member.contact.control),
        };
        let address = route.address?;
        self.vteps.same_family_as(address.ip())?;
        let link = RelayLink {
            address,
            uses_uplink: route.reason == RouteReason::Nat && !route.avoids_uplink,
            to_relay,
            forwards,
        };
        Some((member.index, link))
    }

    fn routed_vtep(&self, member: &ViewPeer, route: &PeerRoute) -> Option<IpAddr> {
        let address = route.address?.ip();
        let vtep = match route.reason {
            RouteReason::Nat => stand_in_vtep(member.index, address),
            // Both nodes must choose the same family, whichever one the probes have used.
            _ if !route.is_ipv6_only && member.contact.addresses().any(|it| it == address) => {
                return common_vtep(&self.vteps, &member.contact.vteps);
            }
            _ => address,
        };
        self.vteps.same_family_as(vtep).map(|_| vtep)
    }

    /// Returns the nodes whose part of the topology may differ between these inputs and `new`.
    fn changed_nodes(&self, new: &Self) -> BTreeSet<NodeId> {
        let members = self.members.diff(&new.members).map(|it| *it.key);
        let owners = self.endpoints.diff(&new.endpoints).map(|it| *it.key);
        let mut nodes: BTreeSet<_> = members.chain(owners).collect();
        nodes.extend(self.routes.diff(&new.routes).map(|it| *it.key));
        nodes.extend(self.relayed.diff(&new.relayed).map(|it| *it.key));
        let has_relays = !self.relays.is_empty() || !new.relays.is_empty();
        if has_relays && (self.own, self.vteps, &self.relays) != (new.own, new.vteps, &new.relays) {
            nodes.extend(new.members.keys());
        }
        for vni in self.hosted.keys().chain(new.hosted.keys()) {
            if self.vteps != new.vteps || self.hosted.get(vni) != new.hosted.get(vni) {
                let owners = new.endpoints.iter();
                let in_network =
                    owners.filter(|(_, all)| all.binary_search_by_key(vni, |it| it.vni).is_ok());
                nodes.extend(in_network.map(|(node, _)| *node));
            }
        }
        nodes
    }
}

impl PeerTopology {
    /// Sets the routes for the next [`Self::update`]. `private` is this host's address if the member
    /// list has a different one.
    pub fn set_routes(
        &mut self,
        private: Option<SocketAddr>,
        routes: &SharedMap<NodeId, PeerRoute>,
    ) {
        (self.private, self.routes) = (private, routes.clone());
    }

    /// Sets the allowed relays and the relayed routes for the next [`Self::update`].
    pub fn set_relays(
        &mut self,
        relays: &BTreeSet<NodeId>,
        relayed: &SharedMap<NodeId, RelayedRoute>,
    ) {
        (self.relays, self.relayed) = (relays.clone(), relayed.clone());
    }

    /// Computes the topology for the node that owns `view` and has the endpoints `local`. The
    /// result is empty if that node is not a member.
    ///
    /// It visits only the nodes that have changed, unless this node's networks or VTEPs have changed.
    pub fn update<'a>(
        &mut self,
        view: &ClusterView,
        local: impl IntoIterator<Item = &'a LocalEndpoint>,
        remote: &AcceptedEndpoints,
    ) {
        let own = view.peers.get(&view.node);
        let local = local.into_iter();
        let local = local.filter(|it| own.is_some() && has_network(view, it));
        let hosted = BTreeSet::from_iter(local.map(|it| it.vni)).into_iter();
        let hosted = hosted.map(|vni| (vni, view.encryption(vni)));
        let new = Inputs {
            vteps: match self.private {
                Some(private) => [private.ip()].into_iter().collect(),
                None => own.map(|own| own.contact.vteps).unwrap_or_default(),
            },
            routes: self.routes.clone(),
            hosted: hosted.collect(),
            members: view.peers.clone(),
            endpoints: remote.lists().clone(),
            own: own.map(|_| view.node),
            relays: self.relays.clone(),
            relayed: self.relayed.clone(),
        };
        let old = std::mem::replace(&mut self.inputs, new);
        let nodes = old.changed_nodes(&self.inputs);
        // A node can take over the peer index of another, so all removals must come before the nodes
        // that have a new index.
        let links = |inputs: &Inputs| {
            BTreeMap::from_iter(nodes.iter().filter_map(|it| inputs.relay_link(*it)))
        };
        let (old_links, new_links) = (links(&old), links(&self.inputs));
        for index in old_links.keys().chain(new_links.keys()) {
            self.relay_links.set(*index, new_links.get(index).copied());
        }
        let mut added = Vec::new();
        for node in nodes {
            let Some((index, _, before)) = old.derive(node) else {
                added.push(node);
                continue;
            };
            let kept = self.inputs.derive(node).filter(|(new, ..)| *new == index);
            let after = if let Some((_, peer, after)) = kept {
                self.set_peer(index, node, peer);
                after
            } else {
                self.peers.remove(&index);
                self.encrypted_peers.remove(&index);
                added.push(node);
                Vec::new()
            };
            for endpoint in missing_from(&after, &before) {
                self.endpoints.remove(endpoint);
            }
            self.endpoints
                .extend(missing_from(&before, &after).cloned());
        }
        for node in added {
            if let Some((index, peer, endpoints)) = self.inputs.derive(node) {
                self.set_peer(index, node, peer);
                self.endpoints.extend(endpoints);
            }
        }
    }

    fn set_peer(&mut self, index: PeerIndex, node: NodeId, peer: TopologyPeer) {
        // A peer without a path cannot acknowledge keys, so it would delay every rotation.
        let has_path = peer.vtep.is_some() || !peer.has_route;
        let member = (peer.is_encrypted && has_path).then_some(RotationMember { node });
        self.encrypted_peers.set(index, member);
        self.peers.set(index, Some(peer));
    }

    /// Returns the peers. An endpoint change that leaves the shared networks as they are does not
    /// modify the map.
    pub const fn peers(&self) -> &SharedMap<PeerIndex, TopologyPeer> {
        &self.peers
    }

    pub const fn relay_links(&self) -> &SharedMap<PeerIndex, RelayLink> {
        &self.relay_links
    }

    /// Whether any member is reached over UDP.
    pub fn uses_udp(&self) -> bool {
        let mut routes = self.routes.values();
        routes.any(|it| it.address.is_some() && it.transport == Transport::Udp)
            || !self.relayed.is_empty()
    }

    /// Returns the peers that share an encrypted network with this node.
    pub const fn encrypted_peers(&self) -> &SharedMap<PeerIndex, RotationMember> {
        &self.encrypted_peers
    }

    /// Returns the endpoints of the peers that have a VTEP, in the shared networks.
    pub const fn endpoints(&self) -> &SharedSet<RemoteEndpoint> {
        &self.endpoints
    }

    /// Returns the shared networks whose traffic uses `path`.
    pub fn networks_on(&self, path: PathId) -> Vec<Vni> {
        let peer = self.peers.get(&path.peer);
        let networks = peer.into_iter().flat_map(|peer| &peer.networks);
        let uses_path = |vni: &&Vni| self.inputs.uses(vni, path.kind);
        networks.filter(uses_path).copied().collect()
    }

    /// Returns the kinds of network (plain or encrypted) that `node` shares with this node.
    pub fn shared_path_kinds(&self, node: &NodeId) -> BTreeSet<PathKind> {
        let member = self.inputs.members.get(node);
        let peer = member.and_then(|member| self.peers.get(&member.index));
        let networks = peer.into_iter().flat_map(|peer| &peer.networks);
        networks
            .map(|vni| PathKind::from_encrypted(self.inputs.hosted[vni].sends_esp()))
            .collect()
    }
}

fn udp_route(route: &PeerRoute, vtep: IpAddr) -> Option<UdpRoute> {
    let address = route
        .address
        .filter(|_| route.transport == Transport::Udp)?;
    let translated = route.translated_address();
    Some(UdpRoute {
        // Without NAT, the VTEP can be of another IP family than the control address.
        address: translated.unwrap_or(SocketAddr::new(vtep, address.port())),
        spreads_lanes: route.spreads_lanes,
        lane_ports: route.lane_ports,
        is_translated: translated.is_some(),
        avoids_uplink: route.avoids_uplink,
        relay: None,
    })
}

/// Returns the VTEP and the route of a relayed peer. The SAs keep the addresses of the `direct` path
/// if possible, so that neither change of the path needs new keys.
fn through_relay(
    member: &ViewPeer,
    relayed: &RelayedRoute,
    direct: Option<IpAddr>,
    direct_udp: Option<UdpRoute>,
) -> (IpAddr, UdpRoute) {
    let address = relayed.address;
    let direct = direct.filter(|it| it.is_ipv4() == address.is_ipv4());
    let udp = UdpRoute {
        address,
        spreads_lanes: false,
        lane_ports: Default::default(),
        is_translated: true,
        avoids_uplink: direct.is_some() && !direct_udp.is_some_and(|it| it.uses_uplink()),
        relay: Some(relayed.relay_index),
    };
    (
        direct.unwrap_or(stand_in_vtep(member.index, address.ip())),
        udp,
    )
}

/// The peer's VTEP in an address family that both nodes have. IPv4 is preferred, because ESP over
/// IPv4 keeps GSO.
pub(super) fn common_vtep(local: &Vteps, remote: &Vteps) -> Option<IpAddr> {
    let v4 = local.v4.and(remote.v4).map(IpAddr::from);
    v4.or(local.v6.and(remote.v6).map(IpAddr::from))
}
