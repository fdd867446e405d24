//! Connects the choice of the peers' addresses to gossip and to the data plane.

pub(crate) mod input;
mod missed_records;

use std::net::{IpAddr, SocketAddr};

use overlay_cluster::{
    id::NodeId,
    rows::{RowKey, RowSubject},
};
use overlay_dataplane::desired::LocalNode;
use overlay_ebpf::abi::PeerIndex;
use overlay_gossip::record::RecordKey;
use overlay_paths::traversal::{HostPort, NodeAddresses, Relays, StoredRoutes, Traversal};
use overlay_primitives::{address::scope::is_public_uplink, shared_map::SharedMap, time::Instant};

use super::{NodeAction, plan};
use crate::{
    plan::{HostSettings, PeerTopology, topology::TopologyPeer},
    shared::SharedState,
};

/// The routes to the other members, and the addresses that this node announces.
pub(crate) struct PeerRoutes {
    pub traversal: Traversal,
    /// This node's identity and addresses from the last view that listed it. They remain available
    /// after the node is removed.
    pub local_node: LocalNode,
    /// The address of the uplink to which the host has failed over, if any.
    pub uplink: Option<IpAddr>,
    /// The earliest time of the next anti-entropy exchange that a recovered path causes.
    pub next_catch_up: Instant,
    /// The earliest time of the next anti-entropy exchange that a missing path causes.
    pub next_poll: Instant,
    /// The topology's peers as last passed to `traversal`.
    active_peers: SharedMap<PeerIndex, TopologyPeer>,
    /// Whether the peers may still use the addresses that the previous agent process announced.
    has_outdated_address_row: bool,
}

impl PeerRoutes {
    pub fn new(traversal: Traversal, local_node: LocalNode, now: Instant) -> Self {
        Self {
            traversal,
            local_node,
            uplink: None,
            next_catch_up: now,
            next_poll: now,
            active_peers: SharedMap::new(),
            has_outdated_address_row: false,
        }
    }

    /// Continues with the routes of the previous agent process.
    pub fn restore(
        &mut self,
        shared: &SharedState,
        host: &HostSettings,
        stored: &StoredRoutes,
        private: Option<SocketAddr>,
        now: Instant,
    ) {
        (self.traversal).restore(stored, private, &shared.view.peers, now);
        self.has_outdated_address_row = !stored.routes.is_empty();
        self.sync_members(shared, host, now);
        // The node's connections already use the stored routes.
        self.traversal.changes().take_moved();
    }

    /// Returns the action that sends a datagram to the member with this listed address, if it has a
    /// route.
    pub fn send(&self, listed: SocketAddr, bytes: Vec<u8>) -> Option<NodeAction> {
        let (to, bytes) = self.traversal.address_datagram(listed, bytes)?;
        Some(NodeAction::Send { to, bytes })
    }

    /// Adds the pending probes and DNS lookups to `actions`.
    pub fn take_requests(&mut self, actions: &mut Vec<NodeAction>) {
        let probes = self.traversal.take_probes().into_iter();
        actions.extend(probes.map(NodeAction::SendProbe));
        for name in self.traversal.take_lookups() {
            let is_manager = self.traversal.is_manager_name(&name);
            actions.push(NodeAction::LookUp { name, is_manager });
        }
    }

    /// Publishes the changes of the route search, and adds their consequences to `actions`. Returns
    /// the peers whose paths have recovered.
    pub fn apply_changes(
        &mut self,
        shared: &mut SharedState,
        actions: &mut Vec<NodeAction>,
        now: Instant,
    ) -> Vec<NodeId> {
        if self.traversal.changes().take_stored() {
            self.publish_addresses(shared, now);
            actions.push(NodeAction::Routes(self.traversal.stored()));
        }
        let moved = self.traversal.changes().take_moved().into_iter();
        actions.extend(moved.filter_map(|peer| reconnect(shared, peer)));
        let recovered = Vec::from_iter(self.traversal.changes().take_recovered());
        for &peer in &recovered {
            self.catch_up_with(shared, peer, actions, now);
        }
        recovered
    }

    pub fn sync_members(&mut self, shared: &SharedState, host: &HostSettings, now: Instant) {
        let (policy, mut public) = (host.transport, host.public_addresses.clone());
        // Without NAT, a sole manager probes no peer until it has an address to announce.
        let is_manager = shared.is_manager(&shared.view.node);
        // A public NIC does not imply another site, so the node waits until a peer sees its address.
        let uplink = self
            .uplink
            .filter(|_| is_manager && !self.has_public_uplink());
        public.extend(uplink.map(|ip| HostPort::Address((ip, 0).into())));
        self.traversal.set_settings(policy, &public, now);
        self.traversal.set_members(&shared.view.peers, now);
        self.sync_relays(shared, now);
        if let Some(own) = shared.own() {
            self.local_node = plan::local_node_at(own, self.traversal.members().private_address());
        }
    }

    pub fn sync_relays(&mut self, shared: &SharedState, now: Instant) {
        let listed = Relays::from_rows(&shared.view.rows).nodes.into_iter();
        let relays = listed.filter(|it| shared.view.peers.contains_key(it));
        (self.traversal).set_relays(&relays.take(Relays::MAX).collect(), now);
    }

    fn has_public_uplink(&self) -> bool {
        let mut vteps = self.local_node.vteps.iter();
        (self.uplink).is_some_and(|uplink| vteps.any(|it| is_public_uplink(*it, uplink)))
    }

    /// Returns the uplink's address if the data plane may need it. A host's public NIC stays
    /// untouched while all members are in one site.
    pub fn data_plane_uplink(&self) -> Option<IpAddr> {
        let is_needed = self.traversal.spans_sites() || !self.has_public_uplink();
        self.uplink.filter(|_| is_needed)
    }

    /// Passes the routes and the relays to `topology`.
    pub fn update_topology(&self, topology: &mut PeerTopology) {
        let traversal = &self.traversal;
        topology.set_routes(
            traversal.members().private_address(),
            traversal.table().routes(),
        );
        topology.set_relays(traversal.relays().allowed(), traversal.relays().routes());
    }

    /// Passes the row `key` of `owner` to the route search if it announces addresses. Returns
    /// whether it does.
    pub fn on_row_changed(
        &mut self,
        shared: &SharedState,
        owner: NodeId,
        key: &RecordKey,
        now: Instant,
    ) -> bool {
        if *key != RecordKey::Row(address_row_key(owner).hash()) {
            return false;
        }
        // A missing row changes nothing, because a restarting agent loses its rows for a moment.
        if let Some(row) = shared.node_row(owner) {
            self.traversal.set_announced(owner, row, now);
        }
        true
    }

    /// Publishes this node's addresses, unless gossip already has them.
    pub fn publish_addresses(&mut self, shared: &mut SharedState, now: Instant) {
        let (own, node) = (self.traversal.own_addresses(), shared.view.node);
        let is_outdated = std::mem::take(&mut self.has_outdated_address_row);
        if !is_outdated && *own == shared.node_row(node).unwrap_or_default() {
            return;
        }

        // Ignore a failure: the other nodes would reject the records of a removed node anyway.
        if shared.publish_node_row(own, now).is_ok() {
            self.next_poll = now;
        }
    }

    /// Marks the peers that share a network with this node as active in the route search.
    pub fn sync_active_peers(&mut self, topology: &PeerTopology, now: Instant) {
        if !self.traversal.watches_paths() {
            return;
        }
        let peers = topology.peers();
        for change in self.active_peers.diff(peers) {
            if let Some(old) = change
                .old
                .filter(|old| change.new.is_none_or(|it| it.node != old.node))
            {
                self.traversal.set_active(old.node, false, now);
                self.traversal.set_encrypted(old.node, false, now);
            }
            if let Some(new) = change.new {
                self.traversal.set_active(new.node, true, now);
                self.traversal
                    .set_encrypted(new.node, new.is_encrypted, now);
            }
        }
        self.active_peers = peers.clone();
        if self.traversal.has_address_rows() {
            self.traversal.require_replies();
        }
    }
}

/// Returns the action that replaces the control connections to `peer`, if that is another member.
pub(crate) fn reconnect(shared: &SharedState, peer: NodeId) -> Option<NodeAction> {
    let is_other_member = peer != shared.view.node && shared.view.peers.contains_key(&peer);
    is_other_member.then(|| NodeAction::Reconnect {
        peer,
        is_manager: shared.is_manager(&peer),
    })
}

fn address_row_key(node: NodeId) -> RowKey {
    RowKey::new::<NodeAddresses>(RowSubject::Node(node), "")
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        identity::Role,
        testing::{id, view},
    };
    use overlay_paths::traversal::PeerRoute;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::{NOW, machine};

    #[test]
    fn remembered_address_is_stored_without_a_new_data_plane() {
        let (mut member, mut rng) = (machine(view()), StdRng::seed_from_u64(1));
        member.recompute(NOW, &mut rng);
        member.take_actions();
        let hosts = ["203.0.113.7".parse().unwrap()];
        member.update_routes(input::RouteInput::JoinHosts(&hosts), NOW, &mut rng);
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
            member.routes.uplink = Some([198, 51, 100, 7].into());
            member.sync_members(NOW);
            assert_eq!(member.reachability().spans_sites(), role == Role::Manager);
            assert_eq!(
                member.reachability().host_networks().spans_sites,
                role == Role::Manager
            );
            let stored = member.routes.traversal.stored();
            assert_eq!(stored.spans_sites(), role == Role::Manager);
        }
    }

    #[test]
    fn restarted_node_knows_from_its_routes_that_the_cluster_spans_sites() {
        let mut member = machine(view());
        assert!(
            !member.reachability().spans_sites()
                && !member.reachability().may_be_translated(&id(2))
        );
        let mut stored = StoredRoutes::default();
        stored.routes.insert(id(2), PeerRoute::NO_PATH);
        assert!(stored.spans_sites());
        member.restore_routes(&stored, None, NOW);
        // The fixture has already set its members, which otherwise derives the restored routes.
        member.routes.traversal.recheck_all(NOW);
        assert!(
            member.reachability().spans_sites() && member.reachability().may_be_translated(&id(2))
        );
        assert!(
            !member.reachability().host_networks().spans_sites,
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
