//! Runs a search for a relay while a peer has no direct path, and routes the pair's datagrams.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use overlay_cluster::id::NodeId;
use overlay_ebpf::{abi::PeerIndex, packet::relay::RelayHeader};
use overlay_primitives::{shared_map::SharedMap, time::Instant};
use rand::RngExt as _;

use super::{OutgoingProbe, Traversal, set_membership};
use crate::traversal::{
    message::{ProbeKind, RouteProbe},
    relay::{RelaySearch, RelayedRoute},
};

#[derive(Debug, Default)]
pub(super) struct RelayState {
    /// The members that may relay.
    pub allowed: BTreeSet<NodeId>,
    /// The peers that share an encrypted network with this node. A relay carries no other traffic.
    encrypted_peers: BTreeSet<NodeId>,
    pub by_index: BTreeMap<PeerIndex, NodeId>,
    pub searches: BTreeMap<NodeId, RelaySearch>,
    pub timers: BTreeSet<(Instant, NodeId)>,
    pub routes: SharedMap<NodeId, RelayedRoute>,
    /// The nodes in `routes`, by their control address in the member list.
    by_listed: BTreeMap<SocketAddr, NodeId>,
}

impl RelayState {
    pub fn start(&mut self, node: NodeId, selected: Option<NodeId>, now: Instant) {
        self.searches.insert(node, RelaySearch::new(selected, now));
        self.timers.insert((now, node));
    }
}

/// A datagram that an allowed relay has delivered.
#[derive(Debug, Clone, Copy)]
pub struct Delivery<'a> {
    /// The sender according to the relay. Only the payload's own authentication proves it.
    pub sender: NodeId,
    pub relay: NodeId,
    pub payload: &'a [u8],
}

impl Traversal {
    /// Sets the members that may relay. Every node then watches its direct paths.
    pub fn set_relays(&mut self, relays: &BTreeSet<NodeId>, now: Instant) {
        if self.relays.allowed == *relays {
            return;
        }
        let old = std::mem::replace(&mut self.relays.allowed, relays.clone());
        (self.has_changed, self.routes_changed) = (true, true);
        for node in Vec::from_iter(self.relays.searches.keys().copied()) {
            match relays.is_empty() {
                true => self.end_relay_search(node),
                false => self.update_relay_search(node, |search| search.retry_if_failing(now)),
            }
        }
        self.update_scope(now);
        if old.is_empty() {
            self.recheck_all(now);
        }
    }

    pub const fn relays(&self) -> &BTreeSet<NodeId> {
        &self.relays.allowed
    }

    /// Returns the route to each peer that this node reaches through a relay.
    pub const fn relayed_routes(&self) -> &SharedMap<NodeId, RelayedRoute> {
        &self.relays.routes
    }

    /// Records whether `node` shares an encrypted network with this node.
    pub fn set_encrypted(&mut self, node: NodeId, is_encrypted: bool, now: Instant) {
        set_membership(&mut self.relays.encrypted_peers, node, is_encrypted);
        match is_encrypted {
            true => self.check_relay_need(node, now),
            false => self.end_relay_search(node),
        }
    }

    /// Returns the destination and the contents of a datagram for the member that is listed at
    /// `listed`, or `None` if that member is unreachable.
    pub fn address_datagram(
        &self,
        listed: SocketAddr,
        bytes: Vec<u8>,
    ) -> Option<(SocketAddr, Vec<u8>)> {
        let node = self.relays.by_listed.get(&listed);
        match node.and_then(|it| self.relays.routes.get(it)) {
            Some(route) => Some((route.address, route.wrap(&bytes))),
            None => Some((self.destination(listed)?, bytes)),
        }
    }

    /// Returns `None` unless `datagram` is a delivery, and comes from the address of its relay.
    pub fn open_delivery<'a>(&self, from: SocketAddr, datagram: &'a [u8]) -> Option<Delivery<'a>> {
        let (header, payload) = datagram.split_first_chunk()?;
        let header = RelayHeader::parse(header).filter(|it| it.is_delivery())?;
        let node = |index| self.relays.by_index.get(&PeerIndex::new(index).ok()?);
        let (&sender, &relay) = (node(header.sender())?, node(header.other())?);
        let is_valid = self.route_through(sender, relay)?.address.ip() == from.ip();
        is_valid.then_some(Delivery {
            sender,
            relay,
            payload,
        })
    }

    /// Processes a delivered route probe. A probe that fails authentication has no effect.
    pub fn handle_relayed_probe(&mut self, delivery: Delivery<'_>, now: Instant) {
        let (node, relay) = (delivery.sender, delivery.relay);
        let probe = RouteProbe::open(delivery.payload, |node| self.pair_key(node));
        let Some(probe) = probe.filter(|it| it.sender == node) else {
            return;
        };
        let mut tests_direct = false;
        if let ProbeKind::Reply { .. } = probe.kind {
            let keepalive = self.udp_keepalive(&node);
            self.update_relay_search(node, |search| {
                tests_direct = search.on_reply(probe.nonce, relay, keepalive, now);
            });
        } else {
            let is_own_address = false;
            let kind = ProbeKind::Reply { is_own_address };
            self.send_relayed_probe(node, relay, kind, probe.nonce, now);
            // The SAs have the IP family of the selected relay, and cannot receive through a relay
            // in the other family.
            let family = |route: &RelayedRoute| route.address.is_ipv4();
            let own = self.relays.routes.get(&node).map(family);
            let used = self.route_through(node, relay).as_ref().map(family);
            self.update_relay_search(node, |search| {
                if own.zip(used).is_some_and(|(own, used)| own != used) {
                    search.selected = Some(relay);
                }
                search.retry_if_failing(now);
            });
            // The peer has lost the direct path, which this node may not have noticed yet.
            tests_direct = self.searches.get(&node).is_some_and(|it| it.is_confirmed());
        }
        if tests_direct {
            self.update_search(node, |search| search.probe_by(now));
        }
    }

    /// Starts or ends the search for a relay, according to the state of the direct path.
    pub(super) fn check_relay_need(&mut self, node: NodeId, now: Instant) {
        let Some(direct) = self.searches.get(&node) else {
            return;
        };
        if direct.is_confirmed() {
            self.end_relay_search(node);
        } else if direct.is_lost()
            && !self.relays.allowed.is_empty()
            && self.relays.encrypted_peers.contains(&node)
            && !self.relays.searches.contains_key(&node)
        {
            self.relays.start(node, None, now);
        }
    }

    pub(super) fn end_relay_search(&mut self, node: NodeId) {
        if let Some(search) = self.relays.searches.remove(&node) {
            self.relays.timers.remove(&(search.next_round, node));
            self.refresh_relayed_route(node);
        }
    }

    pub(super) fn run_relay_rounds(&mut self, now: Instant) {
        let due = self.relays.timers.iter().take_while(|(at, _)| *at <= now);
        for node in Vec::from_iter(due.map(|(_, node)| *node)) {
            let (keepalive, mut only) = (self.udp_keepalive(&node), None);
            self.update_relay_search(node, |search| only = search.start_round(keepalive, now));
            let relays = self.relays.allowed.iter().copied();
            for relay in Vec::from_iter(relays.filter(|it| only.is_none_or(|only| only == *it))) {
                let nonce = self.rng.random();
                self.send_relayed_probe(node, relay, ProbeKind::Request, nonce, now);
                self.update_relay_search(node, |search| search.on_sent(nonce, relay, now));
            }
        }
    }

    fn send_relayed_probe(
        &mut self,
        node: NodeId,
        relay: NodeId,
        kind: ProbeKind,
        nonce: [u8; 12],
        now: Instant,
    ) {
        if let Some(route) = self.route_through(node, relay)
            && let Some(probe) = self.build_probe(node, route.address, kind, nonce, now)
        {
            let bytes = route.wrap(&probe.bytes);
            self.outbox.push(OutgoingProbe { bytes, ..probe });
        }
    }

    pub(super) fn update_relay_search(
        &mut self,
        node: NodeId,
        change: impl FnOnce(&mut RelaySearch),
    ) {
        if let Some(search) = self.relays.searches.get_mut(&node) {
            self.relays.timers.remove(&(search.next_round, node));
            let was_silent = search.is_silent;
            change(search);
            self.relays.timers.insert((search.next_round, node));
            // The route outlasts an outage of its relay, so only a reply shows the recovery.
            if was_silent && !search.is_silent && self.relays.routes.contains_key(&node) {
                self.recovered.push(node);
            }
            self.refresh_relayed_route(node);
        }
    }

    /// Returns `None` unless `relay` is allowed, and this node has a direct route to it. That route
    /// need not respond, because a relay also forwards while its agent is down.
    fn route_through(&self, node: NodeId, relay: NodeId) -> Option<RelayedRoute> {
        if !self.relays.allowed.contains(&relay) || [node, self.local].contains(&relay) {
            return None;
        }
        let address = self.route(&relay)?.address?;
        self.source_for(address)?;
        let (own, peer) = (self.members.get(&self.local)?, self.members.get(&node)?);
        Some(RelayedRoute {
            relay,
            relay_index: self.members.get(&relay)?.index,
            address,
            ends: (own.index, peer.index),
            expects_listed: self.own_row.is_empty()
                && !self.announced.contains_key(&node)
                && !peer.contact.is_placeholder(&node)
                && !peer.contact.vteps.iter().any(|it| self.is_taken(it, node)),
        })
    }

    /// Recomputes the relayed routes that depend on the direct route to `node`.
    pub(super) fn refresh_relayed_routes(&mut self, node: NodeId) {
        self.refresh_relayed_route(node);
        if self.relays.allowed.contains(&node) {
            for peer in Vec::from_iter(self.relays.searches.keys().copied()) {
                self.refresh_relayed_route(peer);
            }
        }
    }

    fn refresh_relayed_route(&mut self, node: NodeId) {
        let selected = self.relays.searches.get(&node).and_then(|it| it.selected);
        let route = selected.and_then(|relay| self.route_through(node, relay));
        let old = self.relays.routes.get(&node).copied();
        let listed = self.members.get(&node).map(|it| it.contact.control);
        let is_indexed = listed.is_some_and(|it| self.relays.by_listed.get(&it) == Some(&node));
        if old == route && is_indexed == route.is_some() {
            return;
        }
        self.relays.routes.set(node, route);
        self.relays.by_listed.retain(|_, it| *it != node);
        (self.relays.by_listed).extend(route.and(listed).map(|it| (it, node)));
        (self.has_changed, self.routes_changed) = (true, true);
        if old.is_some() != route.is_some() {
            self.recovered.push(node);
        }
    }
}
