//! Derives each peer's route from its search, and reports the peers without a path.

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

use super::Traversal;
use crate::traversal::{PeerRoute, RouteReason, SpreadRequest, Transport, TransportPolicy};

impl Traversal {
    /// Returns how this node reaches `node`, or `None` if `node` is not a member.
    pub fn route(&self, node: &NodeId) -> Option<PeerRoute> {
        let mut route = self.table.route(node, &self.members)?;
        if (self.policy, route.transport) == (TransportPolicy::Esp, Transport::Esp) {
            route.reason = RouteReason::Forced;
        }
        Some(route)
    }

    /// Iterates over the peers that have not responded at any address for some time.
    pub fn unreachable_peers(&self) -> impl Iterator<Item = NodeId> {
        let has_given_up =
            |node: &NodeId| self.searches.get(node).is_none_or(|it| it.is_unreachable);
        let without_path = self
            .table
            .without_path()
            .iter()
            .copied()
            .filter(has_given_up);
        without_path.filter(|node| !self.relays.routes().contains_key(node))
    }

    /// Iterates over the peers whose selected address has stopped responding.
    pub fn silent_peers(&self) -> impl Iterator<Item = NodeId> {
        self.searches.silent().iter().copied()
    }

    /// Whether any member has no route, or a route that has stopped responding.
    pub fn lacks_a_path(&self) -> bool {
        !self.table.without_path().is_empty() || !self.searches.silent().is_empty()
    }

    /// Whether `node` has sent a probe from an address that differs from its listed address.
    pub fn has_unlisted_source(&self, node: &NodeId) -> bool {
        let listed = self.members.listed(node);
        let sources = self.searches.get(node).map_or(&[][..], |it| &it.learned);
        sources.iter().any(|(address, _)| Some(*address) != listed)
    }

    /// Whether `node` answers route probes.
    pub fn responds(&self, node: &NodeId) -> bool {
        (self.searches.get(node)).is_some_and(|it| it.selected.is_some() && !it.is_silent)
    }

    /// Sets this node's request to `node`.
    pub fn request_spreading(&mut self, node: NodeId, request: SpreadRequest, now: Instant) {
        if request != SpreadRequest::default() {
            self.ensure_search(node, now);
        }
        self.update_search(node, |search| {
            if search.spreading.set_request(request) {
                search.probe_by(now);
            }
        });
    }

    /// Recomputes the route to `node`. If it takes or releases an address that the member list has
    /// for another node, that node's route is recomputed too.
    pub(super) fn refresh_route(&mut self, node: NodeId) {
        let route = self.derive_route(node);
        for other in self
            .table
            .set(node, route, &self.members, &mut self.changes)
        {
            self.refresh_route(other);
        }
        self.with_relays(|relays, context| relays.on_direct_route(node, context));
    }

    fn derive_route(&self, node: NodeId) -> Option<PeerRoute> {
        let member = self.members.peer(&node)?;
        let (search, row) = (self.searches.get(&node), self.book.announced().get(&node));
        let listed = member.contact.control;
        let is_listed_taken = || self.table.is_listed_taken(node, &self.members);
        let Some((search, selected)) = search.and_then(|it| Some((it, it.selected?))) else {
            let needs_reply = (self.trusted.as_ref()).is_some_and(|it| !it.contains(&node));
            let is_elsewhere = search.is_some_and(|it| it.is_unreachable || needs_reply)
                || row.is_some_and(|row| row.private.is_some())
                || is_listed_taken();
            return is_elsewhere.then_some(PeerRoute::NO_PATH);
        };
        let is_taken = match selected.address.ip() == listed.ip() {
            true => is_listed_taken(),
            false => self
                .table
                .is_taken(selected.address.ip(), node, &self.members),
        };
        let can_spread = search.spreading.can_spread();
        let udp_reason = match selected.is_translated || is_taken {
            true => Some(RouteReason::Nat),
            false => (search.udp_reason(self.policy))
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
                true => search.spreading.requested_ports(),
                false => Default::default(),
            },
            is_ipv6_only: search.is_ipv6_only(),
            avoids_uplink: selected.avoids_uplink && udp_reason == Some(RouteReason::Nat),
        })
    }
}
