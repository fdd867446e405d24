//! The state machine that tracks the members and their addresses, and runs a search for each peer
//! that needs one.

mod candidates;
mod probes;
mod relays;
mod rounds;
mod routes;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ed25519_dalek::SigningKey;
use rand::{SeedableRng as _, rngs::StdRng};
use sha2::{Digest as _, Sha256};

pub use self::{probes::OutgoingProbe, relays::Delivery};
use overlay_cluster::{
    id::{ClusterId, Generation, NodeId},
    identity::Role,
    replicated::view::{ClusterView, ViewPeer},
};
use overlay_primitives::{secret::Secret, shared_map::SharedMap, time::Instant};

use self::{relays::RelayState, routes::RouteTable};
use super::{
    HostPort, NodeAddresses, PeerRoute, StoredRoutes, TransportPolicy,
    addresses::{ObservedAddresses, is_usable},
    names::NameCache,
    peer::PeerSearch,
    stored::spans_sites,
};
use crate::probe::EspEvent;

/// The time between the first probes to two peers, which spreads the probes of a large cluster.
const SEARCH_SPACING: Duration = Duration::from_millis(2);

pub struct TraversalConfig {
    pub key: SigningKey,
    pub generation: Generation,
    /// The seed for the probes' nonces.
    pub seed: [u8; 32],
}

pub struct Traversal {
    cluster: ClusterId,
    local: NodeId,
    key: SigningKey,
    /// The sequence of this node's latest probe.
    sequence: (u64, u64),
    rng: StdRng,
    vxlan_port: u16,
    policy: TransportPolicy,
    /// The host's own address, if the member list has a different one.
    private: Option<SocketAddr>,
    configured: Vec<HostPort>,
    observed: ObservedAddresses,
    /// The peers behind NAT that have reached this node with an unsolicited request.
    open_to: BTreeSet<NodeId>,
    own_row: NodeAddresses,
    /// Whether the addresses in `own_row` may be outdated.
    is_own_row_stale: bool,
    /// The earliest time at which a failing path causes probes to the managers again.
    next_own_check: Instant,
    /// The wall clock minus the monotonic clock.
    wall_offset: Duration,
    members: SharedMap<NodeId, ViewPeer>,
    managers: BTreeSet<NodeId>,
    announced: BTreeMap<NodeId, NodeAddresses>,
    /// See [`StoredRoutes`] for these three fields.
    join_hosts: Vec<HostPort>,
    known: SharedMap<NodeId, Vec<HostPort>>,
    alternatives: SharedMap<NodeId, Vec<SocketAddr>>,
    names: NameCache,
    silent: BTreeSet<NodeId>,
    /// The peers for [`Self::take_recovered`].
    recovered: Vec<NodeId>,
    /// The peers for [`Self::take_moved`].
    moved: BTreeSet<NodeId>,
    /// The peers that share a network with this node. They get more frequent keepalives.
    active: BTreeSet<NodeId>,
    /// The previous result of [`Self::has_address_rows`].
    had_address_rows: bool,
    /// Whether every member has a search.
    searches_all: bool,
    /// The peers that keep their listed address without a reply, because they shared a network with
    /// this node before it knew of any NAT. `None` until then, which trusts all listed addresses.
    trusted: Option<BTreeSet<NodeId>>,
    searches: BTreeMap<NodeId, PeerSearch>,
    timers: BTreeSet<(Instant, NodeId)>,
    pair_keys: BTreeMap<NodeId, Box<Secret>>,
    table: RouteTable,
    relays: RelayState,
    /// The next result of [`Self::take_changed`].
    has_changed: bool,
    /// The next result of [`Self::take_routes_changed`].
    routes_changed: bool,
    outbox: Vec<OutgoingProbe>,
}

impl Traversal {
    pub fn new(config: TraversalConfig, view: &ClusterView) -> Self {
        let seed = Sha256::new_with_prefix(b"route probe nonces").chain_update(config.seed);
        Self {
            cluster: view.cluster,
            local: view.node,
            key: config.key,
            sequence: (config.generation.0, 0),
            rng: StdRng::from_seed(seed.finalize().into()),
            vxlan_port: view.settings.port,
            policy: TransportPolicy::Auto,
            private: None,
            configured: Vec::new(),
            observed: ObservedAddresses::default(),
            open_to: BTreeSet::new(),
            own_row: NodeAddresses::default(),
            is_own_row_stale: true,
            next_own_check: Instant::default(),
            wall_offset: Duration::ZERO,
            managers: BTreeSet::new(),
            join_hosts: Vec::new(),
            known: SharedMap::new(),
            alternatives: SharedMap::new(),
            names: NameCache::default(),
            silent: BTreeSet::new(),
            recovered: Vec::new(),
            moved: BTreeSet::new(),
            members: SharedMap::new(),
            announced: BTreeMap::new(),
            active: BTreeSet::new(),
            had_address_rows: false,
            searches_all: false,
            trusted: None,
            searches: BTreeMap::new(),
            timers: BTreeSet::new(),
            pair_keys: BTreeMap::new(),
            table: RouteTable::default(),
            relays: RelayState::default(),
            has_changed: false,
            routes_changed: false,
            outbox: Vec::new(),
        }
    }

    /// Continues with the routes of the previous agent process. Call it before
    /// [`Self::set_members`]. `private` is the host's address if the member list has another one.
    pub fn restore(
        &mut self,
        stored: &StoredRoutes,
        private: Option<SocketAddr>,
        members: &SharedMap<NodeId, ViewPeer>,
        now: Instant,
    ) {
        (self.private, self.join_hosts) = (private, stored.all_join_hosts());
        for (node, ip) in &stored.observed {
            if let Some(member) = members.get(node) {
                (self.observed).insert(*node, member.role == Role::Manager, (*ip, 0).into(), now);
            }
        }
        for (node, hosts) in stored.known.iter() {
            if members.contains_key(node) {
                self.known.insert(*node, hosts.clone());
            }
        }
        for (node, route) in &stored.relayed {
            if members.contains_key(node) {
                self.relays.start(*node, Some(route.relay), now);
            }
        }
        let mut start = now;
        for (node, route) in &stored.routes {
            let is_valid = (route.address).is_none_or(|it| is_usable(it, self.vxlan_port));
            if is_valid && *node != self.local && members.contains_key(node) {
                (self.searches).insert(*node, PeerSearch::restored(*route, start));
                self.timers.insert((start, *node));
                start = start + SEARCH_SPACING;
            }
        }
        (self.has_changed, self.routes_changed) = (true, true);
        self.is_own_row_stale = true;
    }

    /// Raises the generation in this node's probes, after gossip has found that it was too low.
    pub fn raise_generation(&mut self, generation: Generation) {
        self.sequence.0 = self.sequence.0.max(generation.0);
    }

    pub fn set_settings(&mut self, policy: TransportPolicy, public: &[HostPort], now: Instant) {
        public.clone_into(&mut self.configured);
        self.is_own_row_stale = true;
        if std::mem::replace(&mut self.policy, policy) != policy {
            let mut start = now;
            for node in Vec::from_iter(self.members.keys().copied()) {
                self.update_search(node, |search| search.probe_by(start));
                start = start + SEARCH_SPACING;
            }
        }
        self.update_scope(now);
    }

    pub fn set_members(&mut self, members: &SharedMap<NodeId, ViewPeer>, now: Instant) {
        let old = std::mem::replace(&mut self.members, members.clone());
        self.is_own_row_stale = true;
        let mut start = now;
        for change in old.diff(members) {
            let node = *change.key;
            let is_manager = change.new.is_some_and(|it| it.role == Role::Manager);
            set_membership(&mut self.managers, node, is_manager);
            let by_index = &mut self.relays.by_index;
            if let Some(old) = change
                .old
                .filter(|it| by_index.get(&it.index) == Some(&node))
            {
                by_index.remove(&old.index);
            }
            by_index.extend(change.new.map(|it| (it.index, node)));
            let Some(member) = change.new else {
                self.set_encrypted(node, false, now);
                self.has_changed |= self.known.remove(&node).is_some();
                self.refresh_alternatives(node);
                self.remove_search(node);
                self.announced.remove(&node);
                self.pair_keys.remove(&node);
                self.has_changed |= self.observed.remove(node);
                self.refresh_route(node);
                continue;
            };
            let addresses = |it: &ViewPeer| (it.contact.vteps, it.contact.control);
            let has_moved = change
                .old
                .is_some_and(|old| addresses(old) != addresses(member));
            let selected = self.searches.get(&node).and_then(|it| it.selected);
            if has_moved && selected.is_none_or(|it| !it.is_translated) {
                self.remove_search(node);
            }
            if has_moved {
                // The announced addresses can include the one that the member list had before.
                self.remember(node, None);
            }
            let is_other_family = self.source_for(member.contact.control).is_none()
                && !member.contact.is_placeholder(&node);
            if self.searches_all || is_manager || is_other_family {
                self.ensure_search(node, start);
                start = start + SEARCH_SPACING;
            }
            self.update_search(node, |search| {
                if has_moved {
                    search.recheck(start);
                }
            });
        }
        self.update_scope(now);
    }

    /// Records the row in which `node` announces its addresses.
    pub fn set_announced(&mut self, node: NodeId, mut row: NodeAddresses, now: Instant) {
        row.sanitize(self.vxlan_port);
        let row = (!row.is_empty()).then_some(row);
        let is_known = self.announced.get(&node) == row.as_ref();
        if is_known || node == self.local || !self.members.contains_key(&node) {
            return;
        }
        match row {
            Some(row) => self.announced.insert(node, row),
            None => self.announced.remove(&node),
        };
        self.update_scope(now);
        self.remember(node, None);
        self.update_search(node, |search| search.recheck(now));
    }

    /// Processes gossip's report that `node` has come up or gone down.
    pub fn handle_member_hint(&mut self, node: NodeId, is_up: bool, now: Instant) {
        if is_up {
            self.update_relay_search(node, |search| search.retry_if_failing(now));
        }
        self.update_search(node, |search| match is_up {
            true => search.recheck_if_failing(now),
            false => search.probe_by(now),
        });
    }

    /// Tests all candidates of all searches, because this host's addresses or routes have changed.
    pub fn recheck_all(&mut self, now: Instant) {
        let mut start = now;
        for node in Vec::from_iter(self.searches.keys().copied()) {
            self.update_search(node, |search| search.recheck(start));
            start = start + SEARCH_SPACING;
        }
    }

    /// Records whether `node` shares a network with this node.
    pub fn set_active(&mut self, node: NodeId, is_active: bool, now: Instant) {
        if !is_active {
            self.active.remove(&node);
        } else if self.searches_all && self.active.insert(node) {
            self.update_search(node, |search| search.probe_by(now));
        }
    }

    /// Stops using the listed addresses of the inactive peers until they have responded. A private
    /// address can belong to an unrelated host in this site. Only the first call has an effect.
    pub fn require_replies(&mut self) {
        if self.trusted.is_none() {
            self.set_trusted(Some(self.active.clone()));
        }
    }

    fn set_trusted(&mut self, trusted: Option<BTreeSet<NodeId>>) {
        self.trusted = trusted;
        for node in Vec::from_iter(self.searches.keys().copied()) {
            self.refresh_route(node);
        }
    }

    /// Processes the result of a probe on the encrypted data path to `node`.
    pub fn handle_esp_event(&mut self, node: NodeId, event: EspEvent, now: Instant) {
        let uses_esp = !self.uses_udp(&node);
        let is_miss = matches!(event, EspEvent::Missed { .. });
        if is_miss {
            self.ensure_search(node, now);
        }
        let may_fall_back = self.policy == TransportPolicy::Auto;
        self.update_search(node, |search| {
            if may_fall_back {
                search.fallback.on_event(event, uses_esp, now);
            }
            search.has_failed |= matches!(event, EspEvent::Missed { misses } if misses > 1);
            if is_miss {
                search.probe_by(now);
            }
        });
    }

    /// Whether the cluster spans sites. See [`StoredRoutes::spans_sites`].
    pub fn spans_sites(&self) -> bool {
        spans_sites(self.has_address_rows(), &self.table.routes)
    }

    /// Whether any node announces addresses, which makes every node probe every other node. The
    /// search must not use [`Self::spans_sites`] for that, because its own routes would keep the
    /// result true after the last node behind NAT has left.
    pub fn has_address_rows(&self) -> bool {
        !self.announced.is_empty() || !self.own_row.is_empty()
    }

    /// Whether every node keeps testing its direct paths, because a failed path has an alternative.
    pub fn watches_paths(&self) -> bool {
        self.has_address_rows() || !self.relays.allowed.is_empty()
    }

    /// Returns the managers in the argument of the last call to [`Self::set_members`].
    pub const fn managers(&self) -> &BTreeSet<NodeId> {
        &self.managers
    }

    /// Returns the row that this node should publish.
    pub const fn own_addresses(&self) -> &NodeAddresses {
        &self.own_row
    }

    /// Whether this node is a worker without a forwarded port, as far as it knows.
    fn may_be_hidden(&self) -> bool {
        self.open_to.is_empty()
            && self.configured.is_empty()
            && !self.managers.contains(&self.local)
    }

    fn own_port(&self) -> u16 {
        let own = self.members.get(&self.local);
        own.map_or(0, |own| own.contact.control.port())
    }

    fn update_own_row(&mut self, now: Instant) {
        let is_hidden = !self.own_row.is_empty() && self.may_be_hidden();
        if !std::mem::take(&mut self.is_own_row_stale) && is_hidden == self.own_row.is_hidden {
            return;
        }
        let mut row = NodeAddresses {
            private: self.private,
            mappings: self.observed.mappings.clone(),
            ..NodeAddresses::default()
        };
        let observed = self.observed.best.iter();
        let observed = observed.map(|ip| HostPort::Address((*ip, 0).into()));
        for host in self.configured.iter().cloned().chain(observed) {
            match host.or_port(self.own_port()) {
                HostPort::Address(address) if row.public.contains(&address) => {}
                HostPort::Address(address) => row.public.push(address),
                name @ HostPort::Name(..) => row.names.push(name),
            }
        }
        row.is_hidden = !row.is_empty() && self.may_be_hidden();
        if row == self.own_row {
            return;
        }
        (self.own_row, self.has_changed) = (row, true);
        // The hidden peers start a new attempt when the row reaches them, so this node does too.
        let hidden = self.announced.iter().filter(|(_, row)| row.is_hidden);
        for node in Vec::from_iter(hidden.map(|(node, _)| *node)) {
            self.update_search(node, |search| search.recheck_if_failing(now));
        }
    }

    pub const fn private_address(&self) -> Option<SocketAddr> {
        self.private
    }

    /// Returns the routes that differ from [`PeerRoute::direct`].
    pub const fn routes(&self) -> &SharedMap<NodeId, PeerRoute> {
        &self.table.routes
    }

    pub fn stored(&self) -> StoredRoutes {
        StoredRoutes {
            routes: self.table.routes.clone(),
            observed: self.observed.ips.clone(),
            relayed: self.relays.routes.clone(),
            join_address: None,
            join_hosts: self.join_hosts.clone(),
            known: self.known.clone(),
            alternatives: self.alternatives.clone(),
            has_address_rows: self.has_address_rows(),
        }
    }

    /// Returns whether [`Self::routes`], the relays or [`Self::has_address_rows`] may have changed since the last
    /// call. The data plane depends on no other result of the search.
    pub fn take_routes_changed(&mut self) -> bool {
        std::mem::take(&mut self.routes_changed)
    }

    /// Returns whether [`Self::stored`] or [`Self::own_addresses`] may have changed since the last
    /// call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Removes and returns the peers whose earlier connections are probably dead: those that respond
    /// again after a failure, at another address, or from a new agent process.
    pub fn take_recovered(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.recovered)
    }

    /// Removes and returns the peers whose route has a new address, and the managers that see this
    /// node at a new address. Their connections are dead, although nothing has closed them.
    pub fn take_moved(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.moved)
    }

    /// Iterates over the IP addresses of this host from which it reaches its peers.
    fn own_ips(&self) -> impl Iterator<Item = IpAddr> {
        let listed = self.members.get(&self.local);
        let listed = listed.filter(|_| self.private.is_none());
        let listed = listed.into_iter().flat_map(|own| own.contact.addresses());
        listed.chain(self.private.map(|address| address.ip()))
    }

    /// Starts a search for every member once that is needed, and trusts the listed addresses again
    /// when the last node behind NAT has gone.
    fn update_scope(&mut self, now: Instant) {
        self.update_own_row(now);
        let has_rows = self.has_address_rows();
        if std::mem::replace(&mut self.had_address_rows, has_rows) != has_rows {
            (self.has_changed, self.routes_changed) = (true, true);
            // The searches that have already finished need keepalives from now on.
            if has_rows {
                self.recheck_all(now);
            }
        }
        if self.trusted.is_some() && !has_rows {
            self.set_trusted(None);
        }
        let is_needed = self.policy == TransportPolicy::Udp
            || self.watches_paths()
            || self.managers.iter().any(|it| self.uses_other_family(it));
        if self.searches_all || !is_needed || self.members.is_empty() {
            return;
        }
        self.searches_all = true;
        (self.has_changed, self.routes_changed) = (true, true);
        let mut start = now;
        for node in Vec::from_iter(self.members.keys().copied()) {
            self.ensure_search(node, start);
            start = start + SEARCH_SPACING;
        }
    }

    /// Whether `node` responds in another IP family than that of its control address.
    fn uses_other_family(&self, node: &NodeId) -> bool {
        let selected = self.searches.get(node).and_then(|it| it.selected);
        (selected.zip(self.members.get(node)))
            .is_some_and(|(it, member)| it.address.is_ipv4() != member.contact.control.is_ipv4())
    }

    fn ensure_search(&mut self, node: NodeId, start: Instant) {
        if self.members.contains_key(&node)
            && node != self.local
            && !self.searches.contains_key(&node)
        {
            self.searches.insert(node, PeerSearch::new(start));
            self.timers.insert((start, node));
        }
    }

    fn remove_search(&mut self, node: NodeId) {
        self.silent.remove(&node);
        self.open_to.remove(&node);
        if let Some(at) = self.searches.remove(&node).and_then(|it| it.deadline()) {
            self.timers.remove(&(at, node));
        }
    }

    /// Changes the search for `node` if there is one, and updates its timer and the node's route.
    fn update_search<T>(
        &mut self,
        node: NodeId,
        change: impl FnOnce(&mut PeerSearch) -> T,
    ) -> Option<T> {
        let result = self.searches.get_mut(&node).map(|search| {
            if let Some(at) = search.deadline() {
                self.timers.remove(&(at, node));
            }
            let is_lost = |it: &PeerSearch| it.is_silent || it.is_unreachable;
            let address = |it: &PeerSearch| it.selected.map(|it| it.address);
            let (was_lost, before) = (is_lost(search), address(search));
            let generation = search.generation();
            let result = change(search);
            let has_restarted = generation != 0 && generation != search.generation();
            let has_moved = before
                .zip(address(search))
                .is_some_and(|(old, new)| old != new);
            if has_moved || has_restarted || (was_lost && !is_lost(search)) {
                self.recovered.push(node);
            }
            self.timers.extend(search.deadline().map(|at| (at, node)));
            set_membership(&mut self.silent, node, search.is_silent);
            let is_translated = search.selected.is_some_and(|it| it.is_translated);
            set_membership(
                &mut self.open_to,
                node,
                is_translated && search.self_is_open,
            );
            result
        });
        self.refresh_route(node);
        self.refresh_alternatives(node);
        result
    }
}

fn set_membership(set: &mut BTreeSet<NodeId>, node: NodeId, is_member: bool) {
    match is_member {
        true => set.insert(node),
        false => set.remove(&node),
    };
}
