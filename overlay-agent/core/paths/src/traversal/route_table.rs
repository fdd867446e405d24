//! Holds the direct route to each peer, and indexes the routes by address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::id::NodeId;
use overlay_primitives::shared_map::SharedMap;

use super::{Members, PathChanges, PeerRoute, RouteReason, Transport};

/// The direct routes to the peers.
#[derive(Debug, Default)]
pub struct RouteTable {
    routes: SharedMap<NodeId, PeerRoute>,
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
    /// Returns the routes that differ from [`PeerRoute::direct`].
    pub const fn routes(&self) -> &SharedMap<NodeId, PeerRoute> {
        &self.routes
    }

    /// Returns the route to `node`, or `None` if `node` is not a member.
    pub(super) fn route(&self, node: &NodeId, members: &Members) -> Option<PeerRoute> {
        let direct = PeerRoute::direct(members.listed(node)?);
        Some(self.routes.get(node).copied().unwrap_or(direct))
    }

    /// Returns the address to which to send a datagram for the member that is listed at `listed`, or
    /// `None` if that member is unreachable.
    pub fn destination(&self, listed: SocketAddr) -> Option<SocketAddr> {
        match self.by_listed.get(&listed) {
            Some(node) => self.routes.get(node)?.address,
            None => Some(listed),
        }
    }

    /// Returns the listed address of the member whose route leads to `address`, if there is one.
    pub fn listed_source(&self, address: SocketAddr) -> Option<SocketAddr> {
        let first = (address, NodeId::from_bytes([0; 16]));
        let (found, node) = self.by_address.range(first..).next()?;
        self.listed.get(node).copied().filter(|_| *found == address)
    }

    /// Iterates over the peers that use UDP only because ESP was blocked.
    pub fn esp_blocked_peers(&self) -> impl Iterator<Item = NodeId> {
        self.esp_blocked.iter().copied()
    }

    /// Returns the peers whose route has no address.
    pub(super) const fn without_path(&self) -> &BTreeSet<NodeId> {
        &self.no_path
    }

    pub(super) fn uses_udp(&self, node: &NodeId) -> bool {
        let route = self.routes.get(node);
        route.is_some_and(|it| it.address.is_some() && it.transport == Transport::Udp)
    }

    /// Whether `address` cannot be the VTEP of `node`, because this host or another peer uses it.
    pub(super) fn is_taken(&self, address: IpAddr, node: NodeId, members: &Members) -> bool {
        let is_own = members.private.is_some_and(|own| own.ip() == address);
        is_own || (self.unlisted.get(&address)).is_some_and(|holder| *holder != node)
    }

    /// Whether any VTEP that the member list has for `node` [is taken](Self::is_taken).
    pub(super) fn is_listed_taken(&self, node: NodeId, members: &Members) -> bool {
        let is_taken = |ip| self.is_taken(ip, node, members);
        (members.get(&node)).is_some_and(|it| it.contact.vteps.iter().any(is_taken))
    }

    /// Sets the route to `node`. Returns the other members whose listed address that route has taken
    /// or released. The caller must recompute their routes.
    pub(super) fn set(
        &mut self,
        node: NodeId,
        route: Option<PeerRoute>,
        members: &Members,
        changes: &mut PathChanges,
    ) -> Vec<NodeId> {
        let listed = members.listed(&node);
        let route = route.filter(|route| listed.map(PeerRoute::direct) != Some(*route));
        let entry = listed.zip(route);
        let old = self.listed.get(&node).zip(self.routes.get(&node));
        if old.map(|(listed, route)| (*listed, *route)) == entry {
            return Vec::new();
        }
        // A change of the transport alone leaves the control connections valid.
        let address = |route: Option<&PeerRoute>| route.map_or(listed, |it| it.address);
        if address(old.map(|(_, it)| it)) != address(route.as_ref()) {
            changes.moved.insert(node);
        }
        let released = self.unindex(node);
        self.routes.set(node, route);
        let taken = entry.and_then(|(listed, route)| self.index(node, listed, route));
        changes.mark_routes();
        if released == taken {
            return Vec::new();
        }
        let is_affected = |ip| [released, taken].contains(&Some(ip));
        let others = members.all().iter().filter(|(other, member)| {
            **other != node && member.contact.vteps.iter().any(is_affected)
        });
        Vec::from_iter(others.map(|(other, _)| *other))
    }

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
