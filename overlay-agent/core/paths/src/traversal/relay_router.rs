//! Runs a search for a relay while a peer has no direct path, and routes the pair's datagrams.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use overlay_cluster::id::NodeId;
use overlay_ebpf::{abi::PeerIndex, packet::relay::RelayHeader};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use super::{
    Members, PathChanges, RouteTable,
    address_book::AddressBook,
    own_addresses::OwnAddresses,
    relay::{RelaySearch, RelayedRoute},
    searches::Searches,
    set_membership,
};

/// A datagram that an allowed relay has delivered.
#[derive(Debug, Clone, Copy)]
pub struct Delivery<'a> {
    /// The sender according to the relay. Only the payload's own authentication proves it.
    pub sender: NodeId,
    pub relay: NodeId,
    pub payload: &'a [u8],
}

/// The state of the direct paths, which a [`RelayRouter`] only reads, and the record of its changes.
pub(super) struct RelayContext<'a> {
    pub members: &'a Members,
    pub own: &'a OwnAddresses,
    pub book: &'a AddressBook,
    pub direct: &'a Searches,
    pub table: &'a RouteTable,
    pub changes: &'a mut PathChanges,
}

/// The relays that this node may use, and its routes through them.
#[derive(Debug, Default)]
pub struct RelayRouter {
    allowed: BTreeSet<NodeId>,
    /// The peers that share an encrypted network with this node. A relay carries no other traffic.
    encrypted_peers: BTreeSet<NodeId>,
    searches: BTreeMap<NodeId, RelaySearch>,
    timers: BTreeSet<(Instant, NodeId)>,
    routes: SharedMap<NodeId, RelayedRoute>,
    /// The nodes in `routes`, by their control address in the member list.
    by_listed: BTreeMap<SocketAddr, NodeId>,
}

impl RelayRouter {
    /// Returns the members that may relay.
    pub const fn allowed(&self) -> &BTreeSet<NodeId> {
        &self.allowed
    }

    /// Returns the route to each peer that this node reaches through a relay.
    pub const fn routes(&self) -> &SharedMap<NodeId, RelayedRoute> {
        &self.routes
    }

    /// Returns the relayed route to the member that is listed at `listed`.
    pub(super) fn route_to_listed(&self, listed: SocketAddr) -> Option<&RelayedRoute> {
        self.routes.get(self.by_listed.get(&listed)?)
    }

    /// Whether `node` is a relay, and any pair needs one.
    pub(super) fn is_needed(&self, node: &NodeId) -> bool {
        self.allowed.contains(node) && !self.searches.is_empty()
    }

    pub(super) fn set_allowed(
        &mut self,
        relays: &BTreeSet<NodeId>,
        now: Instant,
        context: &mut RelayContext<'_>,
    ) {
        self.allowed.clone_from(relays);
        context.changes.mark_routes();
        for node in Vec::from_iter(self.searches.keys().copied()) {
            match relays.is_empty() {
                true => self.end_search(node, context),
                false => self.retry_if_failing(node, now, context),
            }
        }
    }

    pub(super) fn set_encrypted(
        &mut self,
        node: NodeId,
        is_encrypted: bool,
        now: Instant,
        context: &mut RelayContext<'_>,
    ) {
        set_membership(&mut self.encrypted_peers, node, is_encrypted);
        match is_encrypted {
            true => self.check_need(node, now, context),
            false => self.end_search(node, context),
        }
    }

    /// Starts or ends the search for a relay, according to the state of the direct path.
    pub(super) fn check_need(
        &mut self,
        node: NodeId,
        now: Instant,
        context: &mut RelayContext<'_>,
    ) {
        let Some(direct) = context.direct.get(&node) else {
            return;
        };
        if direct.is_confirmed() {
            self.end_search(node, context);
        } else if direct.is_lost()
            && !self.allowed.is_empty()
            && self.encrypted_peers.contains(&node)
            && !self.searches.contains_key(&node)
        {
            self.start_search(node, None, now);
        }
    }

    /// `selected` is the relay that the previous agent process used for `node`.
    pub(super) fn start_search(&mut self, node: NodeId, selected: Option<NodeId>, now: Instant) {
        self.searches.insert(node, RelaySearch::new(selected, now));
        self.timers.insert((now, node));
    }

    fn end_search(&mut self, node: NodeId, context: &mut RelayContext<'_>) {
        if let Some(search) = self.searches.remove(&node) {
            self.timers.remove(&(search.next_round, node));
            self.refresh_route(node, context);
        }
    }

    /// See [`RelaySearch::retry_if_failing`].
    pub(super) fn retry_if_failing(
        &mut self,
        node: NodeId,
        now: Instant,
        context: &mut RelayContext<'_>,
    ) {
        self.update_search(node, context, |search| search.retry_if_failing(now));
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Returns the peers whose next round is due, the earliest first.
    pub(super) fn due(&self, now: Instant) -> Vec<NodeId> {
        let due = self.timers.iter().take_while(|(at, _)| *at <= now);
        Vec::from_iter(due.map(|(_, node)| *node))
    }

    /// Starts a round for `node`, and returns the relays through which to probe it.
    pub(super) fn start_round(
        &mut self,
        node: NodeId,
        keepalive: Duration,
        now: Instant,
        context: &mut RelayContext<'_>,
    ) -> Vec<NodeId> {
        let mut only = None;
        self.update_search(node, context, |search| {
            only = search.start_round(keepalive, now)
        });
        let relays = self.allowed.iter().copied();
        Vec::from_iter(relays.filter(|it| only.is_none_or(|only| only == *it)))
    }

    pub(super) fn on_sent(
        &mut self,
        node: NodeId,
        relay: NodeId,
        nonce: [u8; 12],
        now: Instant,
        context: &mut RelayContext<'_>,
    ) {
        self.update_search(node, context, |search| search.on_sent(nonce, relay, now));
    }

    /// Processes an authenticated reply. Returns whether the direct path must be tested now.
    pub(super) fn on_reply(
        &mut self,
        delivery: Delivery<'_>,
        nonce: [u8; 12],
        keepalive: Duration,
        now: Instant,
        context: &mut RelayContext<'_>,
    ) -> bool {
        let mut tests_direct = false;
        self.update_search(delivery.sender, context, |search| {
            tests_direct = search.on_reply(nonce, delivery.relay, keepalive, now);
        });
        tests_direct
    }

    /// Processes an authenticated request. Returns whether the direct path must be tested now.
    pub(super) fn on_request(
        &mut self,
        delivery: Delivery<'_>,
        now: Instant,
        context: &mut RelayContext<'_>,
    ) -> bool {
        let (node, relay) = (delivery.sender, delivery.relay);
        // The SAs have the IP family of the selected relay, and cannot receive through a relay in
        // the other family.
        let family = |route: &RelayedRoute| route.address.is_ipv4();
        let own = self.routes.get(&node).map(family);
        let used = self
            .route_through(node, relay, context)
            .as_ref()
            .map(family);
        self.update_search(node, context, |search| {
            if own.zip(used).is_some_and(|(own, used)| own != used) {
                search.selected = Some(relay);
            }
            search.retry_if_failing(now);
        });
        // The peer has lost the direct path, which this node may not have noticed yet.
        context
            .direct
            .get(&node)
            .is_some_and(|it| it.is_confirmed())
    }

    /// Recomputes the relayed routes that depend on the direct route to `node`.
    pub(super) fn on_direct_route(&mut self, node: NodeId, context: &mut RelayContext<'_>) {
        self.refresh_route(node, context);
        if self.allowed.contains(&node) {
            for peer in Vec::from_iter(self.searches.keys().copied()) {
                self.refresh_route(peer, context);
            }
        }
    }

    /// Returns `None` unless `datagram` is a delivery, and comes from the address of its relay.
    pub(super) fn open_delivery<'a>(
        &self,
        from: SocketAddr,
        datagram: &'a [u8],
        members: &Members,
        table: &RouteTable,
    ) -> Option<Delivery<'a>> {
        let (header, payload) = datagram.split_first_chunk()?;
        let header = RelayHeader::parse(header).filter(|it| it.is_delivery())?;
        let node = |index| members.at(PeerIndex::new(index).ok()?);
        let (sender, relay) = (node(header.sender())?, node(header.other())?);
        let is_valid = self.relay_address(sender, relay, members, table)?.ip() == from.ip();
        is_valid.then_some(Delivery {
            sender,
            relay,
            payload,
        })
    }

    /// Returns `None` unless `relay` is allowed, both ends are members, and this node has a direct
    /// route to the relay. That route need not respond, because a relay also forwards while its agent
    /// is down.
    fn relay_address(
        &self,
        node: NodeId,
        relay: NodeId,
        members: &Members,
        table: &RouteTable,
    ) -> Option<SocketAddr> {
        let is_valid_end = |end: NodeId| end != relay && members.get(&end).is_some();
        if !self.allowed.contains(&relay) || !is_valid_end(node) || !is_valid_end(members.local) {
            return None;
        }
        let address = table.route(&relay, members)?.address?;
        members.source_for(address).map(|_| address)
    }

    /// Returns the route to `node` through `relay`, if this node can use that relay.
    pub(super) fn route_through(
        &self,
        node: NodeId,
        relay: NodeId,
        context: &RelayContext<'_>,
    ) -> Option<RelayedRoute> {
        let (members, table) = (context.members, context.table);
        let address = self.relay_address(node, relay, members, table)?;
        let (own, peer) = (members.get(&members.local)?, members.get(&node)?);
        Some(RelayedRoute {
            relay,
            relay_index: members.get(&relay)?.index,
            address,
            ends: (own.index, peer.index),
            expects_listed: context.own.row().is_empty()
                && !context.book.announced().contains_key(&node)
                && !peer.contact.is_placeholder(&node)
                && !table.is_listed_taken(node, members),
        })
    }

    fn update_search(
        &mut self,
        node: NodeId,
        context: &mut RelayContext<'_>,
        change: impl FnOnce(&mut RelaySearch),
    ) {
        if let Some(search) = self.searches.get_mut(&node) {
            self.timers.remove(&(search.next_round, node));
            let was_silent = search.is_silent;
            change(search);
            self.timers.insert((search.next_round, node));
            // The route outlasts an outage of its relay, so only a reply shows the recovery.
            if was_silent && !search.is_silent && self.routes.contains_key(&node) {
                context.changes.recovered.push(node);
            }
            self.refresh_route(node, context);
        }
    }

    fn refresh_route(&mut self, node: NodeId, context: &mut RelayContext<'_>) {
        let selected = self.searches.get(&node).and_then(|it| it.selected);
        let route = selected.and_then(|relay| self.route_through(node, relay, context));
        let old = self.routes.get(&node).copied();
        let listed = context.members.listed(&node);
        let is_indexed = listed.is_some_and(|it| self.by_listed.get(&it) == Some(&node));
        if old == route && is_indexed == route.is_some() {
            return;
        }
        self.routes.set(node, route);
        self.by_listed.retain(|_, it| *it != node);
        (self.by_listed).extend(route.and(listed).map(|it| (it, node)));
        context.changes.mark_routes();
        if old.is_some() != route.is_some() {
            context.changes.recovered.push(node);
        }
    }
}
