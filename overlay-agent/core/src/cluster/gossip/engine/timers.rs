//! The timers of gossip.

use std::{collections::BTreeSet, time::Duration};

use rand::RngExt as _;

use super::{Gossip, GossipAction};
use crate::{
    cluster::{
        gossip::{
            envelope::BootNonce,
            member_keys::MemberKeyLookup,
            record::{RecordContent, RecordVersion},
        },
        id::NodeId,
    },
    time::Instant,
};

/// Time for which changed records are gathered before they are sent together.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Least time between two such sendings.
const MIN_GOSSIP_INTERVAL: Duration = Duration::from_millis(50);
/// Number of waiting updates from which on they are sent early, because two datagrams hold fewer.
const BACKLOG_THRESHOLD: usize = 64;
/// Time that the signed record of a restarted member may take to arrive before it is asked for.
const MISSING_RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Longest time between two anti-entropy exchanges.
const MAX_SYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Time to the next exchange after one that brought a record. Each exchange that brings none
/// doubles it.
const MIN_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Everything that is due at some time, except for foca's timers.
#[derive(Debug)]
pub(super) struct GossipTimers {
    next_gossip: Option<Instant>,
    last_gossip: Instant,
    pub next_sync: Instant,
    /// The peer of the next exchange; `None` chooses one at random.
    pub sync_peer: Option<NodeId>,
    /// Members that went down and have not come back.
    pub down: BTreeSet<NodeId>,
    /// Whether an exchange has succeeded since the start.
    pub synced: bool,
    /// The number of successive exchanges that brought nothing or failed.
    pub idle_syncs: u32,
    /// Whether this node has published all its records.
    pub publishing_finished: bool,
    /// Whether other nodes still have records of an earlier start of this node.
    pub has_stale_records: bool,
    pending_floor: Option<(Instant, RecordVersion)>,
    missing_record: Option<(Instant, NodeId, BootNonce)>,
}

impl GossipTimers {
    pub const fn new(now: Instant) -> Self {
        Self {
            next_gossip: None,
            last_gossip: now,
            next_sync: now,
            sync_peer: None,
            down: BTreeSet::new(),
            synced: false,
            idle_syncs: 0,
            publishing_finished: false,
            has_stale_records: false,
            pending_floor: None,
            missing_record: None,
        }
    }

    /// Schedules an early sending, because there are records or updates to send.
    pub fn schedule_gossip(&mut self, now: Instant) {
        let soon = (now + BATCH_DELAY).max(self.last_gossip + MIN_GOSSIP_INTERVAL);
        self.next_gossip.get_or_insert(soon);
    }

    /// Notes that a datagram named a start without a signed record. Only one such start is waited
    /// for at a time.
    pub fn await_node_record(&mut self, now: Instant, sender: NodeId, boot: BootNonce) {
        self.missing_record
            .get_or_insert((now + MISSING_RECORD_TIMEOUT, sender, boot));
    }

    pub const fn has_pending_floor(&self) -> bool {
        self.pending_floor.is_some()
    }

    pub const fn schedule_floor(&mut self, at: Instant, below: RecordVersion) {
        self.pending_floor = Some((at, below));
    }

    /// Notes that a member went down or came back. A member that comes back may have records that
    /// others lack, so an exchange with it follows.
    pub fn node_changed(&mut self, now: Instant, after: Duration, node: NodeId, up: bool) {
        if !up {
            self.down.insert(node);
        } else if self.down.remove(&node) {
            self.schedule_sync(now + after, Some(node));
        }
    }

    /// Moves the next exchange forward to this time, if it is later.
    pub fn schedule_sync(&mut self, at: Instant, partner: Option<NodeId>) {
        if at < self.next_sync {
            self.next_sync = at;
            self.sync_peer = partner;
        }
    }

    /// The time to the next exchange.
    pub fn sync_interval(&self) -> Duration {
        MAX_SYNC_INTERVAL.min(MIN_SYNC_INTERVAL * (1 << self.idle_syncs.min(6)))
    }

    fn next_deadline(&self) -> Instant {
        let others = [
            self.next_gossip,
            self.pending_floor.map(|(at, _)| at),
            self.missing_record.map(|(at, ..)| at),
        ];
        others
            .into_iter()
            .flatten()
            .fold(self.next_sync, Instant::min)
    }
}

/// Takes the content of a slot if it is due.
fn take_if_due<T>(slot: &mut Option<T>, at: impl Fn(&T) -> Instant, now: Instant) -> Option<T> {
    slot.take_if(|value| at(value) <= now)
}

impl<R: MemberKeyLookup> Gossip<R> {
    /// The latest time at which [`Gossip::handle_timeout`] must be called.
    pub fn next_timeout(&self) -> Instant {
        let deadline = self.timers.next_deadline();
        self.membership
            .next_timeout()
            .map_or(deadline, |at| at.min(deadline))
    }

    pub fn handle_timeout(&mut self, now: Instant) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let effects = self.membership.handle_timeout(now);
        self.apply_effects(now, effects, &mut actions);
        if take_if_due(&mut self.timers.next_gossip, |at| *at, now).is_some() {
            self.timers.last_gossip = now;
            self.queue_unsent_records();
            let effects = self.membership.gossip(now);
            self.apply_effects(now, effects, &mut actions);
        }
        // Own records that wait for room do not wait for anti-entropy, and a long queue does not
        // wait for foca's period. A healed partition causes one, because it gives every member a
        // new identity.
        if !self.unsent.is_empty() || self.membership.backlog() > BACKLOG_THRESHOLD {
            self.timers.schedule_gossip(now);
        }
        if let Some((_, below)) = take_if_due(&mut self.timers.pending_floor, |(at, _)| *at, now)
            && self.store.floor(self.local_node) < below
            && let Ok(changed) = self.write_record(now, RecordContent::Floor(below))
        {
            actions.extend(changed);
        }
        if let Some((_, sender, boot)) =
            take_if_due(&mut self.timers.missing_record, |(at, ..)| *at, now)
            && self
                .store
                .node_record(sender)
                .is_none_or(|(_, node)| node.boot != boot)
            && self.member_list.public_key(sender).is_some()
        {
            self.timers.schedule_sync(now, Some(sender));
        }
        if self.timers.next_sync <= now {
            let partner = self.timers.sync_peer.take();
            self.timers.next_sync = now + self.jittered(MAX_SYNC_INTERVAL);
            let up = |node: &NodeId| {
                self.member_list.public_key(*node).is_some() && *node != self.local_node
            };
            if let Some(peer) = partner.filter(up).or_else(|| self.choose_sync_peer()) {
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
