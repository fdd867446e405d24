//! [`Traversal`] passes each input to the parts that it concerns, runs a search for each peer that
//! needs one, and derives the routes from the searches.

mod candidates;
mod probes;
mod relays;
mod rounds;
mod routes;

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use ed25519_dalek::SigningKey;
use overlay_cluster::{
    id::{Generation, NodeId},
    replicated::view::{ClusterView, ViewPeer},
};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use super::{
    HostPort, Members, NodeAddresses, PathChanges, RelayRouter, RouteTable, StoredRoutes,
    TransportPolicy, address_book::AddressBook, own_addresses::OwnAddresses, peer::PeerSearch,
    prober::Prober, searches::Searches, stored::spans_sites,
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

/// The state machine that finds a path to each peer.
pub struct Traversal {
    members: Members,
    own: OwnAddresses,
    book: AddressBook,
    searches: Searches,
    table: RouteTable,
    relays: RelayRouter,
    prober: Prober,
    changes: PathChanges,
    policy: TransportPolicy,
    /// The earliest time at which a failing path causes probes to the managers again.
    next_own_check: Instant,
    /// The wall clock minus the monotonic clock.
    wall_offset: Duration,
    /// The peers that share a network with this node. They get more frequent keepalives.
    active: BTreeSet<NodeId>,
    /// The previous result of [`Self::has_address_rows`].
    had_address_rows: bool,
    /// Whether every member has a search.
    searches_all: bool,
    /// The peers that keep their listed address without a reply, because they shared a network with
    /// this node before it knew of any NAT. `None` until then, which trusts all listed addresses.
    trusted: Option<BTreeSet<NodeId>>,
}

impl Traversal {
    pub fn new(config: TraversalConfig, view: &ClusterView) -> Self {
        Self {
            members: Members::new(view),
            own: OwnAddresses::default(),
            book: AddressBook::default(),
            searches: Searches::default(),
            table: RouteTable::default(),
            relays: RelayRouter::default(),
            prober: Prober::new(view.cluster, config.key, config.generation, config.seed),
            changes: PathChanges::default(),
            policy: TransportPolicy::Auto,
            next_own_check: Instant::default(),
            wall_offset: Duration::ZERO,
            active: BTreeSet::new(),
            had_address_rows: false,
            searches_all: false,
            trusted: None,
        }
    }

    pub const fn members(&self) -> &Members {
        &self.members
    }

    pub const fn table(&self) -> &RouteTable {
        &self.table
    }

    pub const fn relays(&self) -> &RelayRouter {
        &self.relays
    }

    pub const fn changes(&mut self) -> &mut PathChanges {
        &mut self.changes
    }

    pub const fn policy(&self) -> TransportPolicy {
        self.policy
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
        self.members.private = private;
        self.own.restore(stored, members, now);
        self.book.restore(stored, members);
        for (node, route) in &stored.relayed {
            if members.contains_key(node) {
                self.relays.start_search(*node, Some(route.relay), now);
            }
        }
        let mut start = now;
        for (node, route) in &stored.routes {
            let is_valid = (route.address).is_none_or(|it| self.members.is_usable(it));
            if is_valid && *node != self.members.local && members.contains_key(node) {
                (self.searches).insert(*node, PeerSearch::restored(*route, start));
                start = start + SEARCH_SPACING;
            }
        }
        self.changes.mark_routes();
    }

    /// Raises the generation in this node's probes, after gossip has found that it was too low.
    pub fn raise_generation(&mut self, generation: Generation) {
        self.prober.raise_generation(generation);
    }

    pub fn set_settings(&mut self, policy: TransportPolicy, public: &[HostPort], now: Instant) {
        self.own.set_configured(public);
        if std::mem::replace(&mut self.policy, policy) != policy {
            let mut start = now;
            for node in Vec::from_iter(self.members.all().keys().copied()) {
                self.update_search(node, |search| search.probe_by(start));
                start = start + SEARCH_SPACING;
            }
        }
        self.update_scope(now);
    }

    pub fn set_members(&mut self, members: &SharedMap<NodeId, ViewPeer>, now: Instant) {
        let old = self.members.replace(members);
        self.own.on_members_changed();
        let mut start = now;
        for change in old.diff(members) {
            let node = *change.key;
            self.members.reindex(node, change.old, change.new);
            let Some(member) = change.new else {
                self.set_encrypted(node, false, now);
                self.book.remove_member(node, &mut self.changes);
                self.remove_search(node);
                self.prober.remove_member(node);
                self.own.remove_member(node, &mut self.changes);
                self.refresh_route(node);
                continue;
            };
            let addresses = |it: &ViewPeer| (it.contact.vteps, it.contact.control);
            let has_moved = change
                .old
                .is_some_and(|old| addresses(old) != addresses(member));
            let selected = self.searches.selected(&node);
            if has_moved && selected.is_none_or(|it| !it.is_translated) {
                self.remove_search(node);
            }
            if has_moved {
                // The announced addresses can include the one that the member list had before.
                self.book
                    .remember(node, None, &self.members, &mut self.changes);
            }
            let is_other_family = self.members.source_for(member.contact.control).is_none()
                && !member.contact.is_placeholder(&node);
            if self.searches_all || self.members.is_manager(&node) || is_other_family {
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
    pub fn set_announced(&mut self, node: NodeId, row: NodeAddresses, now: Instant) {
        if !self.book.set_announced(node, row, &self.members) {
            return;
        }
        self.update_scope(now);
        self.book
            .remember(node, None, &self.members, &mut self.changes);
        self.update_search(node, |search| search.recheck(now));
    }

    /// Processes gossip's report that `node` has come up or gone down.
    pub fn handle_member_hint(&mut self, node: NodeId, is_up: bool, now: Instant) {
        if is_up {
            self.with_relays(|relays, context| relays.retry_if_failing(node, now, context));
        }
        self.update_search(node, |search| match is_up {
            true => search.recheck_if_failing(now),
            false => search.probe_by(now),
        });
    }

    /// Tests all candidates of all searches, because this host's addresses or routes have changed.
    pub fn recheck_all(&mut self, now: Instant) {
        let mut start = now;
        for node in self.searches.nodes() {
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
        for node in self.searches.nodes() {
            self.refresh_route(node);
        }
    }

    /// Processes the result of a probe on the encrypted data path to `node`.
    pub fn handle_esp_event(&mut self, node: NodeId, event: EspEvent, now: Instant) {
        let uses_esp = !self.table.uses_udp(&node);
        let is_miss = matches!(event, EspEvent::Missed { .. });
        if is_miss {
            self.ensure_search(node, now);
        }
        let may_fall_back = self.policy == TransportPolicy::Auto;
        self.update_search(node, |search| {
            if may_fall_back {
                search.fallback.on_event(event, uses_esp, now);
                search.spreading.on_event(event, uses_esp);
            }
            search.has_failed |= matches!(event, EspEvent::Missed { misses } if misses > 1);
            if is_miss {
                search.probe_by(now);
            }
        });
    }

    /// Whether the cluster spans sites. See [`StoredRoutes::spans_sites`].
    pub fn spans_sites(&self) -> bool {
        spans_sites(self.has_address_rows(), self.table.routes())
    }

    /// Whether any node announces addresses, which makes every node probe every other node. The
    /// search must not use [`Self::spans_sites`] for that, because its own routes would keep the
    /// result true after the last node behind NAT has left.
    pub fn has_address_rows(&self) -> bool {
        !self.book.announced().is_empty() || !self.own.row().is_empty()
    }

    /// Whether every node keeps testing its direct paths, because a failed path has an alternative.
    pub fn watches_paths(&self) -> bool {
        self.has_address_rows() || !self.relays.allowed().is_empty()
    }

    /// Returns the row that this node should publish.
    pub const fn own_addresses(&self) -> &NodeAddresses {
        self.own.row()
    }

    pub fn stored(&self) -> StoredRoutes {
        let mut stored = StoredRoutes {
            routes: self.table.routes().clone(),
            relayed: self.relays.routes().clone(),
            has_address_rows: self.has_address_rows(),
            ..StoredRoutes::default()
        };
        self.own.store(&mut stored);
        self.book.store(&mut stored);
        stored
    }

    /// Updates this node's row, starts a search for every member once that is needed, and trusts the
    /// listed addresses again when the last node behind NAT has gone.
    fn update_scope(&mut self, now: Instant) {
        if self.own.update_row(&self.members) {
            self.changes.stored = true;
            // The hidden peers start a new attempt when the row reaches them, so this node does too.
            let hidden = self
                .book
                .announced()
                .iter()
                .filter(|(_, row)| row.is_hidden);
            for node in Vec::from_iter(hidden.map(|(node, _)| *node)) {
                self.update_search(node, |search| search.recheck_if_failing(now));
            }
        }
        let has_rows = self.has_address_rows();
        if std::mem::replace(&mut self.had_address_rows, has_rows) != has_rows {
            self.changes.mark_routes();
            // The searches that have already finished need keepalives from now on.
            if has_rows {
                self.recheck_all(now);
            }
        }
        if self.trusted.is_some() && !has_rows {
            self.set_trusted(None);
        }
        let uses_other_family = |it| self.searches.uses_other_family(it, &self.members);
        let is_needed = self.policy == TransportPolicy::Udp
            || self.watches_paths()
            || self.members.managers().iter().any(uses_other_family);
        if self.searches_all || !is_needed || self.members.all().is_empty() {
            return;
        }
        self.searches_all = true;
        self.changes.mark_routes();
        let mut start = now;
        for node in Vec::from_iter(self.members.all().keys().copied()) {
            self.ensure_search(node, start);
            start = start + SEARCH_SPACING;
        }
    }

    fn ensure_search(&mut self, node: NodeId, start: Instant) {
        if self.members.peer(&node).is_some() && self.searches.get(&node).is_none() {
            self.searches.insert(node, PeerSearch::new(start));
        }
    }

    fn remove_search(&mut self, node: NodeId) {
        self.own.set_open_to(node, false);
        self.searches.remove(node);
    }

    /// Changes the search for `node` if there is one, and updates its timer and the node's route.
    fn update_search<T>(
        &mut self,
        node: NodeId,
        change: impl FnOnce(&mut PeerSearch) -> T,
    ) -> Option<T> {
        let result = self.searches.update(node, &mut self.changes, change);
        if let Some(search) = self.searches.get(&node) {
            let is_translated = search.selected.is_some_and(|it| it.is_translated);
            (self.own).set_open_to(node, is_translated && search.spreading.self_is_open());
        }
        self.refresh_route(node);
        self.refresh_alternatives(node);
        result
    }
}
