//! Holds the search of each peer that needs one, and orders the searches by their deadlines.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

use super::{
    Members, PathChanges, RouteReason, TransportPolicy,
    peer::{PeerSearch, Request, Selection},
    set_membership,
};

/// The searches for direct paths.
#[derive(Debug, Default)]
pub(super) struct Searches {
    by_node: BTreeMap<NodeId, PeerSearch>,
    timers: BTreeSet<(Instant, NodeId)>,
    silent: BTreeSet<NodeId>,
}

impl Searches {
    pub fn get(&self, node: &NodeId) -> Option<&PeerSearch> {
        self.by_node.get(node)
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        Vec::from_iter(self.by_node.keys().copied())
    }

    /// Returns the peers whose selected address has stopped responding.
    pub const fn silent(&self) -> &BTreeSet<NodeId> {
        &self.silent
    }

    pub fn selected(&self, node: &NodeId) -> Option<Selection> {
        self.get(node)?.selected
    }

    /// Whether `node` responds in another IP family than that of its control address.
    pub fn uses_other_family(&self, node: &NodeId, members: &Members) -> bool {
        (self.selected(node).zip(members.listed(node)))
            .is_some_and(|(it, listed)| it.address.is_ipv4() != listed.is_ipv4())
    }

    /// Whether throughput is the only reason for which the pair wants UDP.
    pub fn wants_to_spread(&self, node: &NodeId, policy: TransportPolicy) -> bool {
        self.get(node).and_then(|it| it.udp_reason(policy)) == Some(RouteReason::Throughput)
    }

    pub fn deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Returns the peers whose deadline has passed, the earliest first.
    pub fn due(&self, now: Instant) -> Vec<NodeId> {
        let due = self.timers.iter().take_while(|(at, _)| *at <= now);
        Vec::from_iter(due.map(|(_, node)| *node))
    }

    pub fn insert(&mut self, node: NodeId, search: PeerSearch) {
        self.timers.extend(search.deadline().map(|at| (at, node)));
        self.by_node.insert(node, search);
    }

    pub fn remove(&mut self, node: NodeId) {
        self.silent.remove(&node);
        if let Some(at) = self.by_node.remove(&node).and_then(|it| it.deadline()) {
            self.timers.remove(&(at, node));
        }
    }

    pub fn on_sent(&mut self, node: NodeId, request: Request) {
        if let Some(search) = self.by_node.get_mut(&node) {
            search.on_sent(request);
        }
    }

    /// See [`PeerSearch::take_request`].
    pub fn take_request(
        &mut self,
        node: NodeId,
        nonce: [u8; 12],
        from: SocketAddr,
        now: Instant,
    ) -> Option<Request> {
        self.by_node.get_mut(&node)?.take_request(nonce, from, now)
    }

    /// Changes the search for `node` if there is one, updates its timer, and reports a recovery.
    pub fn update<T>(
        &mut self,
        node: NodeId,
        changes: &mut PathChanges,
        change: impl FnOnce(&mut PeerSearch) -> T,
    ) -> Option<T> {
        let search = self.by_node.get_mut(&node)?;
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
            changes.recovered.push(node);
        }
        self.timers.extend(search.deadline().map(|at| (at, node)));
        set_membership(&mut self.silent, node, search.is_silent);
        Some(result)
    }
}
