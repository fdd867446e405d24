//! Fetches the gossip records that a node misses because it lacks a path to some members.
//!
//! Gossip sends each record to a few random members, which assumes that every pair is connected.
//! Its anti-entropy also picks random members, and waits up to a minute between exchanges.
//!
//! A node that polls a manager also adopts that manager's list of live members, because a member
//! without a path cannot refute that it is down.

use std::time::Duration;

use overlay_cluster::{id::NodeId, identity::Role};
use overlay_primitives::time::Instant;

use crate::{NodeAction, routes::PeerRoutes, shared::SharedState};

/// The minimum time between two exchanges with workers whose paths have recovered.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two polls, which grows with the cluster to bound the managers' load.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(20);

impl PeerRoutes {
    /// Fetches the changes that this node has missed while it had no path to `peer`. The peer's
    /// records can hold the new addresses of further nodes, and gossip contacts a node that is down
    /// only every few seconds.
    pub(crate) fn catch_up_with(
        &mut self,
        shared: &SharedState,
        peer: NodeId,
        actions: &mut Vec<NodeAction>,
        now: Instant,
    ) {
        let is_routed =
            self.traversal.watches_paths() || self.traversal.table().routes().contains_key(&peer);
        let Some(member) = shared.view.peers.get(&peer).filter(|_| is_routed) else {
            return;
        };
        let is_manager = member.role == Role::Manager;
        actions.push(NodeAction::Reconnect { peer, is_manager });
        if is_manager || (!shared.up_nodes.contains(&peer) && self.next_catch_up <= now) {
            self.next_catch_up = now + CATCH_UP_INTERVAL;
            let address = member.contact.control;
            actions.push(NodeAction::Sync { peer, address });
        }
    }

    /// Returns the member with which to exchange records now, while this node lacks a path to some
    /// member. That is a manager, or else any member that responds.
    pub(crate) fn poll_records(&mut self, shared: &SharedState, now: Instant) -> Option<NodeId> {
        if now < self.next_poll || !self.traversal.watches_paths() || !self.traversal.lacks_a_path()
        {
            return None;
        }
        let responds = |node: &&NodeId| self.traversal.responds(node);
        // Each node has its own order of the managers, which spreads the load.
        let own = shared.view.node.as_bytes();
        let managers = self.traversal.members().managers().iter().filter(responds);
        let manager = managers.min_by_key(|it| it.as_bytes()[0] ^ own[0]);
        let is_manager = self
            .traversal
            .members()
            .managers()
            .contains(&shared.view.node);
        let mut workers = shared.up_nodes.iter().filter(|_| !is_manager);
        let peer = *manager.or_else(|| workers.find(responds))?;
        let members = u32::try_from(shared.view.peers.len()).unwrap_or(u32::MAX);
        self.next_poll = now + (POLL_INTERVAL_PER_MEMBER * members).max(MIN_POLL_INTERVAL);
        Some(peer)
    }
}
