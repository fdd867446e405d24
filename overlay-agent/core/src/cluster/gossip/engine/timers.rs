//! The timers of gossip.

use std::{collections::BTreeSet, time::Duration};

use rand::RngExt as _;

use super::{Gossip, GossipAction};
use crate::{
    cluster::{
        gossip::{
            envelope::BootNonce,
            member_keys::MemberKeyLookup,
            record::{Content, Version},
        },
        id::NodeId,
    },
    time::Instant,
};

/// Time for which changed records are gathered before they are sent together.
const GATHER: Duration = Duration::from_millis(10);
/// Least time between two such sendings.
const BETWEEN: Duration = Duration::from_millis(50);
/// Number of waiting updates from which on they are sent early, because two datagrams hold fewer.
const LONG: usize = 64;
/// Time that the signed record of a restarted member may take to arrive before it is asked for.
const MISSING: Duration = Duration::from_secs(2);

/// Longest time between two anti-entropy exchanges.
const CALM: Duration = Duration::from_secs(60);
/// Time to the next exchange after one that brought a record. Each exchange that brings none
/// doubles it.
const SOON: Duration = Duration::from_secs(1);

/// Everything that is due at some time, except for foca's timers.
#[derive(Debug)]
pub(super) struct Plan {
    gossip: Option<Instant>,
    gossiped: Instant,
    pub sync: Instant,
    /// The peer of the next exchange; `None` chooses one at random.
    pub partner: Option<NodeId>,
    /// Members that went down and have not come back.
    pub down: BTreeSet<NodeId>,
    /// Whether an exchange has succeeded since the start.
    pub synced: bool,
    /// The number of successive exchanges that brought nothing or failed.
    pub useless_syncs: u32,
    /// Whether this node has published all its records.
    pub complete: bool,
    /// Whether other nodes still have records of an earlier start of this node.
    pub remains: bool,
    floor: Option<(Instant, Version)>,
    missing: Option<(Instant, NodeId, BootNonce)>,
}

impl Plan {
    pub const fn new(now: Instant) -> Self {
        Self {
            gossip: None,
            gossiped: now,
            sync: now,
            partner: None,
            down: BTreeSet::new(),
            synced: false,
            useless_syncs: 0,
            complete: false,
            remains: false,
            floor: None,
            missing: None,
        }
    }

    /// Schedules an early sending, because there are records or updates to send.
    pub fn sync_soon(&mut self, now: Instant) {
        let soon = (now + GATHER).max(self.gossiped + BETWEEN);
        self.gossip.get_or_insert(soon);
    }

    /// Notes that a datagram named a start without a signed record. Only one such start is waited
    /// for at a time.
    pub fn miss(&mut self, now: Instant, sender: NodeId, boot: BootNonce) {
        self.missing.get_or_insert((now + MISSING, sender, boot));
    }

    pub const fn floor_is_due(&self) -> bool {
        self.floor.is_some()
    }

    pub const fn raise_floor(&mut self, at: Instant, below: Version) {
        self.floor = Some((at, below));
    }

    /// Notes that a member went down or came back. A member that comes back may have records that
    /// others lack, so an exchange with it follows.
    pub fn node_changed(&mut self, now: Instant, after: Duration, node: NodeId, up: bool) {
        if !up {
            self.down.insert(node);
        } else if self.down.remove(&node) {
            self.sync_by(now + after, Some(node));
        }
    }

    /// Moves the next exchange forward to this time, if it is later.
    pub fn sync_by(&mut self, at: Instant, partner: Option<NodeId>) {
        if at < self.sync {
            self.sync = at;
            self.partner = partner;
        }
    }

    /// The time to the next exchange.
    pub fn pause(&self) -> Duration {
        CALM.min(SOON * (1 << self.useless_syncs.min(6)))
    }

    fn next(&self) -> Instant {
        let others = [
            self.gossip,
            self.floor.map(|(at, _)| at),
            self.missing.map(|(at, ..)| at),
        ];
        others.into_iter().flatten().fold(self.sync, Instant::min)
    }
}

/// Takes the content of a slot if it is due.
fn due<T>(slot: &mut Option<T>, at: impl Fn(&T) -> Instant, now: Instant) -> Option<T> {
    slot.take_if(|value| at(value) <= now)
}

impl<R: MemberKeyLookup> Gossip<R> {
    /// The latest time at which [`Gossip::handle_timeout`] must be called.
    pub fn next_timeout(&self) -> Instant {
        let plan = self.plan.next();
        self.membership
            .next_timeout()
            .map_or(plan, |at| at.min(plan))
    }

    pub fn handle_timeout(&mut self, now: Instant) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let effects = self.membership.handle_timeout(now);
        self.settle(now, effects, &mut actions);
        if due(&mut self.plan.gossip, |at| *at, now).is_some() {
            self.plan.gossiped = now;
            self.refill();
            let effects = self.membership.gossip(now);
            self.settle(now, effects, &mut actions);
        }
        // Own records that wait for room do not wait for anti-entropy, and a long queue does not
        // wait for foca's period. A healed partition causes one, because it gives every member a
        // new identity.
        if !self.unsent.is_empty() || self.membership.backlog() > LONG {
            self.plan.sync_soon(now);
        }
        if let Some((_, below)) = due(&mut self.plan.floor, |(at, _)| *at, now)
            && self.store.floor(self.me) < below
            && let Ok(changed) = self.write(now, Content::Floor(below))
        {
            actions.extend(changed);
        }
        if let Some((_, sender, boot)) = due(&mut self.plan.missing, |(at, ..)| *at, now)
            && self
                .store
                .node_record(sender)
                .is_none_or(|(_, node)| node.boot != boot)
            && self.roster.public_key(sender).is_some()
        {
            self.plan.sync_by(now, Some(sender));
        }
        if self.plan.sync <= now {
            let partner = self.plan.partner.take();
            self.plan.sync = now + self.jittered(CALM);
            let up = |node: &NodeId| self.roster.public_key(*node).is_some() && *node != self.me;
            if let Some(peer) = partner.filter(up).or_else(|| self.choose_partner()) {
                actions.push(GossipAction::RequestSync { peer });
            }
        }
        actions
    }

    /// A random time from a half to one and a half of `duration`, so that nodes that started
    /// together drift apart.
    pub(super) fn jittered(&mut self, duration: Duration) -> Duration {
        duration.mul_f64(self.rng.random_range(0.5..1.5))
    }
}
