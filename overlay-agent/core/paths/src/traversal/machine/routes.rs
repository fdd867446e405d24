//! Derives each peer's route from its search, and indexes the routes by address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::id::NodeId;
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use super::Traversal;
use crate::traversal::{PeerRoute, RouteReason, SpreadRequest, Transport, TransportPolicy};

#[derive(Debug, Default)]
pub(super) struct RouteTable {
    pub routes: SharedMap<NodeId, PeerRoute>,
    /// Each node in `routes`, with its control address in the member list.
    listed: BTreeMap<NodeId, SocketAddr>,
    by_listed: BTreeMap<SocketAddr, NodeId>,
    by_address: BTreeSet<(SocketAddr, NodeId)>,
    /// The peers that have responded at an address of their own that the member list lacks.
    unlisted: BTreeMap<IpAddr, NodeId>,
    /// The peers for which this node tests whether ESP passes again.
    esp_blocked: BTreeSet<NodeId>,
    no_path: BTreeSet<NodeId>,
}

impl RouteTable {
    /// Removes a node from the indexes. Returns the unlisted address that it held.
    fn unindex(&mut self, node: NodeId) -> Option<IpAddr> {
        let listed = self.listed.remove(&node)?;
        if self.by_listed.get(&listed) == Some(&node) {
            self.by_listed.remove(&listed);
        }
        self.esp_blocked.remove(&node);
        self.no_path.remove(&node);
        let address = self.routes.get(&node)?.address?;
        self.by_address.remove(&(address, node));
        let is_holder = self.unlisted.get(&address.ip()) == Some(&node);
        is_holder.then(|| self.unlisted.remove(&address.ip()))?;
        Some(address.ip())
    }

    /// Adds a node to the indexes. Returns the unlisted address that it holds.
    fn index(&mut self, node: NodeId, listed: SocketAddr, route: PeerRoute) -> Option<IpAddr> {
        self.listed.insert(node, listed);
        self.by_listed.insert(listed, node);
        let Some(address) = route.address else {
            self.no_path.insert(node);
            return None;
        };
        self.by_address.insert((address, node));
        if route.reason == RouteReason::EspBlocked {
            self.esp_blocked.insert(node);
        }
        let is_unlisted = route.reason != RouteReason::Nat && address.ip() != listed.ip();
        is_unlisted.then(|| self.unlisted.insert(address.ip(), node))?;
        Some(address.ip())
    }
}

impl Traversal {
    /// Returns how this node reaches `node`, or `None` if `node` is not a member.
    pub fn route(&self, node: &NodeId) -> Option<PeerRoute> {
        let listed = self.members.get(node)?.contact.control;
        let route = self.table.routes.get(node).copied();
        let mut route = route.unwrap_or(PeerRoute::direct(listed));
        if (self.policy, route.transport) == (TransportPolicy::Esp, Transport::Esp) {
            route.reason = RouteReason::Forced;
        }
        Some(route)
    }

    /// Returns the address to which to send a datagram for the member that is listed at `listed`, or
    /// `None` if that member is unreachable.
    pub fn destination(&self, listed: SocketAddr) -> Option<SocketAddr> {
        match self.table.by_listed.get(&listed) {
            Some(node) => self.table.routes.get(node)?.address,
            None => Some(listed),
        }
    }

    /// Returns the listed address of the member whose route leads to `address`, if there is one.
    pub fn listed_source(&self, address: SocketAddr) -> Option<SocketAddr> {
        let first = (address, NodeId::from_bytes([0; 16]));
        let (found, node) = self.table.by_address.range(first..).next()?;
        self.table
            .listed
            .get(node)
            .copied()
            .filter(|_| *found == address)
    }

    /// Iterates over the peers that use UDP only because ESP was blocked.
    pub fn esp_blocked_peers(&self) -> impl Iterator<Item = NodeId> {
        self.table.esp_blocked.iter().copied()
    }

    /// Iterates over the peers that have not responded at any address for some time.
    pub fn unreachable_peers(&self) -> impl Iterator<Item = NodeId> {
        let has_given_up =
            |node: &NodeId| self.searches.get(node).is_none_or(|it| it.is_unreachable);
        let without_path = self.table.no_path.iter().copied().filter(has_given_up);
        without_path.filter(|node| !self.relays.routes.contains_key(node))
    }

    /// Iterates over the peers whose selected address has stopped responding.
    pub fn silent_peers(&self) -> impl Iterator<Item = NodeId> {
        self.silent.iter().copied()
    }

    /// Whether any member has no route, or a route that has stopped responding.
    pub fn lacks_a_path(&self) -> bool {
        !self.table.no_path.is_empty() || !self.silent.is_empty()
    }

    /// Whether `node` has sent a probe from an address that differs from its listed address.
    pub fn has_unlisted_source(&self, node: &NodeId) -> bool {
        let listed = self.members.get(node).map(|it| it.contact.control);
        let sources = self.searches.get(node).map_or(&[][..], |it| &it.learned);
        sources.iter().any(|(address, _)| Some(*address) != listed)
    }

    /// Whether `node` answers route probes.
    pub fn responds(&self, node: &NodeId) -> bool {
        (self.searches.get(node)).is_some_and(|it| it.selected.is_some() && !it.is_silent)
    }

    pub(super) fn uses_udp(&self, node: &NodeId) -> bool {
        let route = self.table.routes.get(node);
        route.is_some_and(|it| it.address.is_some() && it.transport == Transport::Udp)
    }

    pub(super) fn wants_to_spread(&self, node: &NodeId) -> bool {
        let search = self.searches.get(node);
        search.and_then(|it| it.fallback.reason(self.policy)) == Some(RouteReason::Throughput)
    }

    /// Sets this node's request to `node`.
    pub fn request_spreading(&mut self, node: NodeId, request: SpreadRequest, now: Instant) {
        if request != SpreadRequest::default() {
            self.ensure_search(node, now);
        }
        self.update_search(node, |search| {
            if search.fallback.set_request(request) {
                search.probe_by(now);
            }
        });
    }

    /// Whether `address` cannot be the VTEP of `node`, because this host or another peer uses it.
    pub(super) fn is_taken(&self, address: IpAddr, node: NodeId) -> bool {
        let is_own = self.private.is_some_and(|own| own.ip() == address);
        is_own || (self.table.unlisted.get(&address)).is_some_and(|holder| *holder != node)
    }

    /// Recomputes the route to `node`. If it takes or releases an address that the member list has
    /// for another node, that node's route is recomputed too.
    pub(super) fn refresh_route(&mut self, node: NodeId) {
        self.refresh_direct_route(node);
        self.refresh_relayed_routes(node);
    }

    fn refresh_direct_route(&mut self, node: NodeId) {
        let listed = self.members.get(&node).map(|it| it.contact.control);
        let route = self.derive_route(node);
        let route = route.filter(|route| listed.map(PeerRoute::direct) != Some(*route));
        let entry = listed.zip(route);
        let old = self
            .table
            .listed
            .get(&node)
            .zip(self.table.routes.get(&node));
        if old.map(|(listed, route)| (*listed, *route)) == entry {
            return;
        }
        // A change of the transport alone leaves the control connections valid.
        let address = |route: Option<&PeerRoute>| route.map_or(listed, |it| it.address);
        if address(old.map(|(_, it)| it)) != address(route.as_ref()) {
            self.moved.insert(node);
        }
        let released = self.table.unindex(node);
        self.table.routes.set(node, route);
        let taken = entry.and_then(|(listed, route)| self.table.index(node, listed, route));
        (self.has_changed, self.routes_changed) = (true, true);
        if released == taken {
            return;
        }
        let is_affected = |ip| [released, taken].contains(&Some(ip));
        let members = self.members.iter().filter(|(other, member)| {
            **other != node && member.contact.vteps.iter().any(is_affected)
        });
        for other in Vec::from_iter(members.map(|(other, _)| *other)) {
            self.refresh_route(other);
        }
    }

    fn derive_route(&self, node: NodeId) -> Option<PeerRoute> {
        let member = self.members.get(&node).filter(|_| node != self.local)?;
        let (search, row) = (self.searches.get(&node), self.announced.get(&node));
        let listed = member.contact.control;
        let is_listed_taken = || {
            member
                .contact
                .vteps
                .iter()
                .any(|it| self.is_taken(it, node))
        };
        let Some((search, selected)) = search.and_then(|it| Some((it, it.selected?))) else {
            let needs_reply = (self.trusted.as_ref()).is_some_and(|it| !it.contains(&node));
            let is_elsewhere = search.is_some_and(|it| it.is_unreachable || needs_reply)
                || row.is_some_and(|row| row.private.is_some())
                || is_listed_taken();
            return is_elsewhere.then_some(PeerRoute::NO_PATH);
        };
        let is_taken = match selected.address.ip() == listed.ip() {
            true => is_listed_taken(),
            false => self.is_taken(selected.address.ip(), node),
        };
        let can_spread = search.peer_is_open && search.self_is_open;
        let udp_reason = match selected.is_translated || is_taken {
            true => Some(RouteReason::Nat),
            false => (search.fallback.reason(self.policy))
                .filter(|it| can_spread || *it != RouteReason::Throughput),
        };
        let spreads_lanes = udp_reason.is_some() && can_spread;
        // In a cluster with NAT, every verified address differs from the default, so it is stored.
        let is_listed = selected.address.port() == listed.port()
            && (member.contact.addresses()).any(|it| it == selected.address.ip());
        let esp_reason = match self.has_address_rows() || !is_listed {
            true => RouteReason::PrivateAddress,
            false => RouteReason::Direct,
        };
        Some(PeerRoute {
            address: Some(selected.address),
            transport: udp_reason.map_or(Transport::Esp, |_| Transport::Udp),
            reason: udp_reason.unwrap_or(esp_reason),
            spreads_lanes,
            lane_ports: match spreads_lanes {
                true => search.fallback.peer_request.ports,
                false => Default::default(),
            },
            is_ipv6_only: search.is_ipv6_only(),
            avoids_uplink: selected.avoids_uplink && udp_reason == Some(RouteReason::Nat),
        })
    }
}
