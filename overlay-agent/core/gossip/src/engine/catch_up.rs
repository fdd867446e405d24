//! Fetches the other members' records after the agent starts.
//!
//! One anti-entropy exchange is usually enough. The chosen peer may be down, however, or it may have
//! just started and lack records too. The node therefore tries one member after another until an
//! exchange succeeds, and then contacts the members whose records are still missing.

use std::{collections::BTreeSet, time::Duration};

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;
use rand::seq::IteratorRandom as _;

use super::Gossip;
use crate::member_keys::MemberKeyLookup;

/// Time without a response after which the next member is tried. The earlier attempt continues,
/// because a connection to a lost host takes seconds to fail.
const FAST_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Number of attempts after which [`SLOW_RETRY_INTERVAL`] applies.
const FAST_ATTEMPTS: u32 = 8;
/// Interval between further attempts. It limits the pending connections of an isolated node.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time after the last response at which members whose records are still missing count as down.
const MISSING_MEMBER_TIMEOUT: Duration = Duration::from_millis(1500);

/// The progress of a node that may still lack records from before its start.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// The members that were tried in the current round.
    tried: BTreeSet<NodeId>,
    attempts: u32,
    /// When to stop waiting for missing members. `None` until an exchange has succeeded.
    deadline: Option<Instant>,
}

impl<R: MemberKeyLookup> Gossip<R> {
    /// Whether this node has fetched the records that the reachable members held when it started.
    pub const fn is_caught_up(&self) -> bool {
        self.catch_up.is_none()
    }

    /// Ends the catch-up if the cluster has no other member. A member that joins later publishes
    /// all its records after that point, so they arrive like any other change.
    pub(super) fn skip_catch_up_if_alone(&mut self) {
        if self.other_members().next().is_none() {
            self.catch_up = None;
        }
    }

    /// Returns the member to try now, if any, and schedules the next attempt. `preferred` is a
    /// member that is known to be running.
    pub(super) fn next_catch_up_peer(
        &mut self,
        now: Instant,
        preferred: Option<NodeId>,
    ) -> Option<NodeId> {
        let mut state = self.catch_up.take()?;
        let mut candidates: Vec<_> = match state.deadline {
            None => self.other_members().collect(),
            Some(deadline) if now < deadline => self.missing_members().collect(),
            Some(_) => Vec::new(),
        };
        if candidates.is_empty() {
            self.timers.next_sync = now + self.timers.sync_interval();
            return preferred;
        }
        if state.deadline.is_none() && candidates.iter().all(|it| state.tried.contains(it)) {
            state.tried.clear();
        }
        candidates.retain(|node| !state.tried.contains(node));
        // Managers come first, because they are the most likely members to be running.
        let managers = candidates.iter().filter(|it| self.managers.contains(it));
        let manager = managers.copied().choose(&mut self.rng);
        let peer = preferred
            .or(manager)
            .or_else(|| candidates.into_iter().choose(&mut self.rng));
        state.tried.extend(peer);
        state.attempts = state.attempts.saturating_add(1);
        self.timers.next_sync = match state.attempts < FAST_ATTEMPTS {
            true => now + FAST_RETRY_INTERVAL,
            false => now + SLOW_RETRY_INTERVAL,
        };
        self.catch_up = Some(state);
        peer
    }

    /// Postpones the next attempt and the deadline, because an exchange is making progress.
    pub(super) fn extend_catch_up(&mut self, now: Instant) {
        if let Some(state) = &mut self.catch_up {
            state.deadline = state.deadline.map(|_| now + MISSING_MEMBER_TIMEOUT);
            self.timers.next_sync = now + FAST_RETRY_INTERVAL;
        }
    }

    /// Ends the catch-up after a successful exchange, or continues it with the missing members.
    pub(super) fn advance_catch_up(&mut self, now: Instant) {
        let Some(mut state) = self.catch_up.take() else {
            return;
        };
        let is_complete = self.missing_members().next().is_none();
        if state.deadline.is_none() {
            if is_complete {
                self.timers.next_sync = now + self.jittered(self.timers.sync_interval());
                return;
            }
            state = CatchUp::default();
        }
        state.deadline = Some(now + MISSING_MEMBER_TIMEOUT);
        // Records were missing, so other members have just started too. Their node records can
        // arrive by datagram slightly before their endpoints.
        self.timers.next_sync = match is_complete {
            true => now + FAST_RETRY_INTERVAL,
            false => now,
        };
        self.catch_up = Some(state);
    }

    fn other_members(&self) -> impl Iterator<Item = NodeId> {
        let members = self.member_list.members();
        members.filter(|node| *node != self.local_node)
    }

    /// Returns the members whose node record has not arrived.
    fn missing_members(&self) -> impl Iterator<Item = NodeId> {
        self.other_members()
            .filter(|node| self.store.node_record(*node).is_none())
    }
}
