//! Connects the choice of the peers' addresses to gossip and to the data plane.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use overlay_cluster::{
    id::NodeId,
    identity::Role,
    rows::{NodeRow, RowFields, RowKey, RowSubject},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_paths::{
    probe::{EspEvent, PathKind, cause::WireProtocol},
    traversal::{HostPort, NodeAddresses, PeerRoute, RouteReason, StoredRoutes, Transport},
};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::{NodeAction, NodeMachine, plan};

impl NodeMachine {
    /// Continues with the routes of the previous agent process. Call it before [`Self::announce`].
    /// `private` is this host's address if the member list has a different one.
    pub fn restore_routes(
        &mut self,
        stored: &StoredRoutes,
        private: Option<SocketAddr>,
        now: Instant,
    ) {
        (self.traversal).restore(stored, private, &self.view.peers, now);
        self.has_outdated_address_row = !stored.routes.is_empty();
        self.sync_traversal_members(now);
        self.topology.set_routes(private, self.traversal.routes());
        // The node's connections already use the stored routes.
        self.traversal.take_moved();
    }

    /// Returns how this node reaches `node`, or `None` if `node` is not a member.
    pub fn peer_route(&self, node: &NodeId) -> Option<PeerRoute> {
        let mut route = self.traversal.route(node)?;
        // Without NAT, traffic goes to the VTEP, which can be of another IP family than the probes.
        if route.reason != RouteReason::Nat
            && let Some(address) = &mut route.address
            && let Some(peer) = self.topology.peers().get(&self.view.peers.get(node)?.index)
            && let Some(vtep) = peer.vtep
        {
            address.set_ip(vtep);
        }
        Some(route)
    }

    /// Returns the protocol that a firewall must admit for the path of this kind to `node`.
    pub fn wire_protocol(&self, node: &NodeId, kind: PathKind) -> WireProtocol {
        let route = self
            .peer_route(node)
            .filter(|it| it.transport == Transport::Udp);
        let udp = route.and_then(|it| Some((it.reason, it.address?.port())));
        match udp.filter(|_| kind == PathKind::Encrypted) {
            Some((RouteReason::EspBlocked, port)) => WireProtocol::EspOrUdp(port),
            Some((_, port)) => WireProtocol::EspInUdp(port),
            None => WireProtocol::for_path(kind, &self.view.settings),
        }
    }

    /// Whether the cluster spans sites. See [`StoredRoutes::spans_sites`].
    pub fn spans_sites(&self) -> bool {
        self.traversal.spans_sites()
    }

    /// Returns this host's address if the member list has a different one.
    pub const fn private_address(&self) -> Option<SocketAddr> {
        self.traversal.private_address()
    }

    /// Whether `node` may be behind NAT. The first such node sends probes for about a second before
    /// it has a route or announces an address.
    pub fn may_be_translated(&self, node: &NodeId) -> bool {
        self.spans_sites() || self.traversal.has_unlisted_source(node)
    }

    /// Whether a peer has proved that it is at `address`, which the member list may lack.
    pub fn is_routed_address(&self, address: SocketAddr) -> bool {
        self.traversal.listed_source(address).is_some()
    }

    /// Returns the peers that are up and share a network with this node, but respond at no address.
    pub fn unreachable_peers(&self) -> Vec<NodeId> {
        let is_needed = |node: &NodeId| {
            self.up_nodes.contains(node) && !self.shared_path_kinds(node).is_empty()
        };
        self.traversal
            .unreachable_peers()
            .filter(is_needed)
            .collect()
    }

    /// Returns the peers whose selected address has stopped responding to route probes.
    pub fn silent_peers(&self) -> Vec<NodeId> {
        self.traversal.silent_peers().collect()
    }

    /// Tests all addresses of all peers and replaces the connections to them, because this host's
    /// addresses or routes have changed.
    pub fn on_host_routes_changed(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        self.traversal.recheck_all(now);
        self.reconnect(Vec::from_iter(self.view.peers.keys().copied()));
        self.recompute(now, rng);
    }

    /// Adds names and addresses at which to look for the managers when their paths fail.
    pub fn add_join_hosts(&mut self, hosts: &[HostPort], now: Instant, rng: &mut impl CryptoRng) {
        self.traversal.add_join_hosts(hosts, now);
        self.recompute(now, rng);
    }

    /// Processes the result of [`NodeAction::LookUp`]. It is empty if the lookup has failed.
    pub fn handle_lookup(
        &mut self,
        name: &str,
        found: &[IpAddr],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.traversal.handle_lookup(name, found, now);
        self.recompute(now, rng);
    }

    /// Sets the time since the Unix epoch, by which two hidden nodes synchronize their probes.
    pub const fn set_wall_clock(&mut self, wall: Duration, now: Instant) {
        self.traversal.set_wall_clock(wall, now);
    }

    /// Returns the peers for which to test whether native ESP passes again.
    pub fn esp_trial_peers(&self) -> BTreeSet<PeerIndex> {
        let members = self.traversal.esp_blocked_peers();
        let members = members.filter_map(|node| self.view.peers.get(&node));
        members.map(|member| member.index).collect()
    }

    /// Processes the results of probes on the encrypted paths.
    pub fn handle_esp_events(
        &mut self,
        events: &[(PeerIndex, EspEvent)],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        for (peer, event) in events {
            if let Some(member) = self.topology.encrypted_peers().get(peer) {
                self.traversal.handle_esp_event(member.node, *event, now);
            }
        }
        self.recompute(now, rng);
    }

    pub(super) fn sync_traversal_members(&mut self, now: Instant) {
        let (policy, mut public) = (self.host.transport, self.host.public_addresses.clone());
        // Without NAT, a sole manager probes no peer until it has an address to announce.
        let own = self.view.peers.get(&self.view.node);
        let is_manager = own.is_some_and(|it| it.role == Role::Manager);
        let uplink = self.uplink.filter(|_| is_manager);
        public.extend(uplink.map(|ip| HostPort::Address((ip, 0).into())));
        self.traversal.set_settings(policy, &public, now);
        self.traversal.set_members(&self.view.peers, now);
        if let Some(own) = self.view.peers.get(&self.view.node) {
            self.local_node = plan::local_node_at(own, self.traversal.private_address());
        }
    }

    /// Passes the row `key` of `owner` to the route search if it announces addresses. Returns
    /// whether it does.
    pub(super) fn on_address_row_changed(
        &mut self,
        owner: NodeId,
        key: &RecordKey,
        now: Instant,
    ) -> bool {
        if *key != RecordKey::Row(address_row_key(owner).hash()) {
            return false;
        }
        // A missing row changes nothing, because a restarting agent loses its rows for a moment.
        if let Some(row) = self.node_row(owner) {
            self.traversal.set_announced(owner, row, now);
        }
        true
    }

    /// Publishes this node's addresses, unless gossip already has them.
    pub(super) fn publish_addresses(&mut self, now: Instant) {
        let (own, node) = (self.traversal.own_addresses(), self.view.node);
        let is_outdated = std::mem::take(&mut self.has_outdated_address_row);
        if !is_outdated && *own == self.node_row(node).unwrap_or_default() {
            return;
        }
        let row = NodeRow {
            key: address_row_key(node),
            fields: RowFields::from_value(own),
        };
        // Ignore a failure: the other nodes would reject the records of a removed node anyway.
        if let Ok(actions) = self.gossip.publish(now, RecordBody::Row(row)) {
            self.next_poll = now;
            self.handle_gossip_actions(actions, now);
        }
    }

    /// Passes changed routes to the topology and to the caller.
    pub(super) fn apply_route_changes(&mut self, now: Instant) {
        if self.traversal.take_routes_changed() {
            let private = self.traversal.private_address();
            self.topology.set_routes(private, self.traversal.routes());
            self.topology_changed = true;
        }
        if self.traversal.take_changed() {
            self.publish_addresses(now);
            self.actions
                .push(NodeAction::Routes(self.traversal.stored()));
        }
        let moved = self.traversal.take_moved();
        self.reconnect(moved);
        for peer in self.traversal.take_recovered() {
            self.catch_up_with(peer, now);
            self.rotation.handle_recovered_path(peer, now);
        }
    }

    /// Replaces the control connections to those of `peers` that are other members.
    fn reconnect(&mut self, peers: impl IntoIterator<Item = NodeId>) {
        for peer in peers {
            if peer != self.view.node
                && let Some(member) = self.view.peers.get(&peer)
            {
                let is_manager = member.role == Role::Manager;
                self.actions
                    .push(NodeAction::Reconnect { peer, is_manager });
            }
        }
    }

    /// Marks the peers that share a network with this node as active in the route search.
    pub(super) fn sync_active_peers(&mut self, now: Instant) {
        if !self.traversal.has_address_rows() {
            return;
        }
        let peers = self.topology.peers();
        for change in self.active_peers.diff(peers) {
            if let Some(old) = change
                .old
                .filter(|old| change.new.is_none_or(|it| it.node != old.node))
            {
                self.traversal.set_active(old.node, false, now);
            }
            if let Some(new) = change.new {
                self.traversal.set_active(new.node, true, now);
            }
        }
        self.active_peers = peers.clone();
        self.traversal.require_replies();
    }
}

fn address_row_key(node: NodeId) -> RowKey {
    RowKey::new::<NodeAddresses>(RowSubject::Node(node), "")
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{id, view};
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::{NOW, machine};

    #[test]
    fn remembered_address_is_stored_without_a_new_data_plane() {
        let (mut member, mut rng) = (machine(view()), StdRng::seed_from_u64(1));
        member.recompute(NOW, &mut rng);
        member.take_actions();
        member.add_join_hosts(&["203.0.113.7".parse().unwrap()], NOW, &mut rng);
        let actions = member.take_actions();
        assert!(actions.iter().any(|it| matches!(it, NodeAction::Routes(_))));
        assert!(
            !actions
                .iter()
                .any(|it| matches!(it, NodeAction::Apply { .. }))
        );
    }

    #[test]
    fn manager_announces_its_second_uplink() {
        for role in [Role::Manager, Role::Worker] {
            let mut view = view();
            view.peers.get_mut(&id(1)).unwrap().role = role;
            let mut member = machine(view);
            member.restore_uplink(Some([198, 51, 100, 7].into()));
            member.sync_members(NOW);
            assert_eq!(member.spans_sites(), role == Role::Manager);
            assert_eq!(member.host_networks().spans_sites, role == Role::Manager);
            let stored = member.traversal.stored();
            assert_eq!(stored.spans_sites(), role == Role::Manager);
        }
    }

    #[test]
    fn restarted_node_knows_from_its_routes_that_the_cluster_spans_sites() {
        let mut member = machine(view());
        assert!(!member.spans_sites() && !member.may_be_translated(&id(2)));
        let mut stored = StoredRoutes::default();
        stored.routes.insert(id(2), PeerRoute::NO_PATH);
        assert!(stored.spans_sites());
        member.restore_routes(&stored, None, NOW);
        // The fixture has already set its members, which otherwise derives the restored routes.
        member.traversal.recheck_all(NOW);
        assert!(member.spans_sites() && member.may_be_translated(&id(2)));
        assert!(
            !member.host_networks().spans_sites,
            "a route alone must not let a worker own its underlay"
        );
    }

    #[test]
    fn node_that_restarts_without_its_private_address_withdraws_it() {
        let mut member = machine(view());
        assert_eq!(member.node_row::<NodeAddresses>(id(1)), None);
        let mut stored = StoredRoutes::default();
        stored.routes.insert(id(2), PeerRoute::NO_PATH);
        member.restore_routes(&stored, None, NOW);
        member.sync_members(NOW);
        assert_eq!(member.node_row(id(1)), Some(NodeAddresses::default()));
    }
}
