//! Answers how this node reaches the other members.

mod absence;
mod busy_pairs;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::PeerIndex;
use overlay_endpoint::owned_limits::HostNetworks;
use overlay_paths::{
    probe::{PathKind, cause::WireProtocol},
    traversal::{Delivery, PeerRoute, RelayedRoute, RouteReason, Transport},
};
use overlay_primitives::{
    address::scope::is_public,
    shared_map::{SharedMap, SharedSet},
};

use crate::{plan::PeerTopology, routes::PeerRoutes, shared::SharedState};

/// Read-only access to the routes, and to the networks that this node shares with each member.
#[derive(Clone, Copy)]
pub struct Reachability<'a> {
    pub(crate) shared: &'a SharedState,
    pub(crate) routes: &'a PeerRoutes,
    pub(crate) topology: &'a PeerTopology,
}

impl<'a> Reachability<'a> {
    /// Returns the other nodes that gossip reports as up, as a set that is cheap to clone.
    pub const fn up_nodes(self) -> &'a SharedSet<NodeId> {
        &self.shared.up_nodes
    }

    /// Returns how this node reaches `node`, or `None` if `node` is not a member.
    pub fn peer_route(self, node: &NodeId) -> Option<PeerRoute> {
        let mut route = self.routes.traversal.route(node)?;
        // Without NAT, traffic goes to the VTEP, which can be of another IP family than the probes.
        if route.reason != RouteReason::Nat
            && !self.relayed_routes().contains_key(node)
            && let Some(address) = &mut route.address
            && let Some(peer) = self
                .topology
                .peers()
                .get(&self.shared.view.peers.get(node)?.index)
            && let Some(vtep) = peer.vtep
        {
            address.set_ip(vtep);
        }
        Some(route)
    }

    /// Whether this node reaches `node` at an address in the member list, without NAT or a relay.
    pub fn is_at_listed_address(self, node: &NodeId) -> bool {
        let route = self.routes.traversal.route(node);
        let route = route.filter(|it| it.reason != RouteReason::Nat);
        let address = route.and_then(|it| it.address);
        let member = self.shared.view.peers.get(node);
        !self.relayed_routes().contains_key(node)
            && (address.zip(member))
                .is_some_and(|(at, it)| it.contact.addresses().any(|own| own == at.ip()))
    }

    /// Returns the peers that this node reaches through a relay. [`Self::peer_route`] describes their
    /// direct paths, which do not work.
    pub const fn relayed_routes(self) -> &'a SharedMap<NodeId, RelayedRoute> {
        self.routes.traversal.relays().routes()
    }

    /// Returns the contents of `datagram` if an allowed relay has delivered it.
    pub fn open_delivery(self, from: SocketAddr, datagram: &[u8]) -> Option<Delivery<'_>> {
        self.routes.traversal.open_delivery(from, datagram)
    }

    /// Returns the protocol that a firewall must admit for the path of this kind to `node`.
    pub fn wire_protocol(self, node: &NodeId, kind: PathKind) -> WireProtocol {
        let route = self
            .peer_route(node)
            .filter(|it| it.transport == Transport::Udp);
        let udp = match self.relayed_routes().get(node) {
            Some(relayed) => Some((RouteReason::Nat, relayed.address.port())),
            None => route.and_then(|it| Some((it.reason, it.address?.port()))),
        };
        match udp.filter(|_| kind == PathKind::Encrypted) {
            Some((RouteReason::EspBlocked, port)) => WireProtocol::EspOrUdp(port),
            Some((_, port)) => WireProtocol::EspInUdp(port),
            None => WireProtocol::for_path(kind, &self.shared.view.settings),
        }
    }

    /// Whether the cluster spans sites. See [`overlay_paths::traversal::StoredRoutes::spans_sites`].
    pub fn spans_sites(self) -> bool {
        self.routes.traversal.spans_sites()
    }

    /// Returns this host's address if the member list has a different one.
    pub const fn private_address(self) -> Option<SocketAddr> {
        self.routes.traversal.members().private_address()
    }

    /// Whether `node` may be behind NAT. The first such node sends probes for about a second before
    /// it has a route or announces an address.
    pub fn may_be_translated(self, node: &NodeId) -> bool {
        self.spans_sites() || self.routes.traversal.has_unlisted_source(node)
    }

    /// Whether a peer has proved that it is at `address`, which the member list may lack.
    pub fn is_routed_address(self, address: SocketAddr) -> bool {
        self.routes
            .traversal
            .table()
            .listed_source(address)
            .is_some()
    }

    /// Returns the peers that are up and share a network with this node, but respond at no address.
    pub fn unreachable_peers(self) -> Vec<NodeId> {
        let is_needed = |node: &NodeId| {
            self.shared.up_nodes.contains(node) && !self.shared_path_kinds(node).is_empty()
        };
        self.routes
            .traversal
            .unreachable_peers()
            .filter(is_needed)
            .collect()
    }

    /// Returns the peers whose selected address has stopped responding to route probes.
    pub fn silent_peers(self) -> Vec<NodeId> {
        self.routes.traversal.silent_peers().collect()
    }

    /// Returns the peers for which to test whether native ESP passes again.
    pub fn esp_trial_peers(self) -> BTreeSet<PeerIndex> {
        let members = self.routes.traversal.table().esp_blocked_peers();
        let members = members.filter_map(|node| self.shared.view.peers.get(&node));
        members.map(|member| member.index).collect()
    }

    /// Returns the address of the uplink to which the host has failed over, if any.
    pub const fn uplink(self) -> Option<IpAddr> {
        self.routes.uplink
    }

    /// Returns the managers whose gossiped control address differs from the address in the view,
    /// each with its gossiped address.
    pub fn moved_managers(self) -> impl Iterator<Item = (NodeId, SocketAddr)> + 'a {
        self.routes
            .traversal
            .members()
            .managers()
            .iter()
            .filter_map(move |node| {
                let control = self.shared.gossip.store().node_record(*node)?.1.control;
                (control != self.shared.control_address(node)?).then_some((*node, control))
            })
    }

    /// Returns the kinds of network (plain or encrypted) that `node` shares with this node.
    pub fn shared_path_kinds(self, node: &NodeId) -> BTreeSet<PathKind> {
        self.topology.shared_path_kinds(node)
    }

    pub fn host_networks(self) -> HostNetworks {
        let nodes = self.shared.view.peers.keys();
        HostNetworks {
            direct: nodes
                .filter_map(|node| Some((*node, self.shared.node_row(*node)?)))
                .collect(),
            // This flag relaxes a check, so a route is not enough evidence: the route to a dead node
            // can stay `NoPath` after the last announced address has been withdrawn.
            spans_sites: self.routes.traversal.has_address_rows(),
            reached_at: (self.shared.view.peers.keys())
                .filter_map(|node| Some((*node, self.site_address(node)?)))
                .collect(),
        }
    }

    /// Returns the address at which this node reaches `node`. A private address counts only after a
    /// response, because a new peer behind NAT starts with that address too.
    fn site_address(self, node: &NodeId) -> Option<IpAddr> {
        let view = &self.shared.view;
        if *node == view.node {
            return Some(view.peers.get(node)?.contact.control.ip());
        }
        let route = self.peer_route(node)?;
        let address = route.address?.ip();
        (is_public(address) || route.reason == RouteReason::PrivateAddress).then_some(address)
    }

    /// Returns the control address of another node, or `None` if gossip does not consider that node
    /// up.
    pub(crate) fn live_peer_address(self, node: &NodeId) -> Option<SocketAddr> {
        let peer = self
            .shared
            .view
            .peers
            .get(node)
            .filter(|_| *node != self.shared.view.node)?;
        let is_up = self.shared.gossip.membership().is_up(*node);
        is_up.then_some(peer.contact.control)
    }
}
