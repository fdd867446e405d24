//! Schedules gossip's timed work: sending batches of records, anti-entropy exchanges and floor
//! records.

use std::{collections::BTreeSet, time::Duration};

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;
use rand::RngExt as _;

use super::{Gossip, GossipAction};
use crate::{
    envelope::BootNonce,
    member_keys::MemberKeyLookup,
    membership::MAX_BROADCASTS,
    record::{RecordContent, RecordVersion},
};

/// How long changed records are collected, so that they can be sent in one batch.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Minimum time between two batches of gossip datagrams.
const MIN_GOSSIP_INTERVAL: Duration = Duration::from_millis(50);
/// If the queue holds more updates than this, they are sent without waiting for the next periodic
/// gossip round. The value is more than fits into two datagrams.
const BACKLOG_THRESHOLD: usize = 64;
/// The number of queued records above which the queue is about to evict records.
const NEARLY_FULL: usize = MAX_BROADCASTS * 3 / 4;
/// The number of this node's records that enter the broadcast queue with each batch, even if other
/// nodes' records keep the queue full.
const MIN_OWN_RECORDS_PER_BATCH: usize = 8;
/// How long to wait for the new node record of a restarted member before fetching it through
/// anti-entropy.
const MISSING_RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum interval between anti-entropy exchanges, before jitter is applied.
const MAX_SYNC_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between anti-entropy exchanges while this node is quiet, and has been since its last
/// exchange. Each exchange costs a TLS handshake.
const QUIET_SYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Interval after an anti-entropy exchange that delivered a new record. The interval doubles with
/// each exchange that delivers none.
const MIN_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Gossip's deadlines and the state that determines them.
/// [`GossipMembership`](super::GossipMembership) keeps the SWIM timers separately.
#[derive(Debug)]
pub(super) struct GossipTimers {
    next_gossip: Option<Instant>,
    last_gossip: Instant,
    pub next_sync: Instant,
    pub last_sync_response: Instant,
    /// The peer for the next anti-entropy exchange. If `None`, a random peer is chosen.
    pub sync_peer: Option<NodeId>,
    /// Members that went down and have not come back.
    pub down: BTreeSet<NodeId>,
    /// Whether an anti-entropy exchange has succeeded since the agent started.
    pub synced: bool,
    /// The number of consecutive anti-entropy exchanges that failed or delivered no new record.
    pub idle_syncs: u32,
    /// Whether this node has published all its records after startup.
    pub publishing_finished: bool,
    /// Whether other nodes still hold records from an earlier run of this agent.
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
            last_sync_response: now,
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

    /// Schedules a gossip round soon, ahead of the periodic one, to send queued records or
    /// membership updates.
    pub fn schedule_gossip(&mut self, now: Instant) {
        let soon = (now + BATCH_DELAY).max(self.last_gossip + MIN_GOSSIP_INTERVAL);
        self.next_gossip.get_or_insert(soon);
    }

    /// Starts a timeout for the node record of `sender`, whose datagram carried an unknown boot
    /// nonce. Does nothing if such a timeout is already running.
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

    /// Records that a member went down or came back up.
    ///
    /// A returning member may have records that other nodes lack, so an anti-entropy exchange with
    /// it is scheduled `after` from now.
    pub fn node_changed(&mut self, now: Instant, after: Duration, node: NodeId, up: bool) {
        if !up {
            self.down.insert(node);
        } else if self.down.remove(&node) {
            self.schedule_sync(now + after, Some(node));
        }
    }

    /// Schedules the next anti-entropy exchange for `at`, unless an earlier exchange is already
    /// scheduled.
    pub fn schedule_sync(&mut self, at: Instant, peer: Option<NodeId>) {
        if at < self.next_sync {
            self.next_sync = at;
            self.sync_peer = peer;
        }
    }

    /// Returns the delay until the next anti-entropy exchange, which backs off exponentially while
    /// exchanges deliver nothing.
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

/// Takes the value out of `slot` if its deadline, as returned by `at`, has been reached.
fn take_if_due<T>(slot: &mut Option<T>, at: impl Fn(&T) -> Instant, now: Instant) -> Option<T> {
    slot.take_if(|value| at(value) <= now)
}

impl<R: MemberKeyLookup> Gossip<R> {
    /// Returns the time by which [`Gossip::handle_timeout`] must be called.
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
            self.schedule_sync_if_overflowing(now);
            self.queue_unsent_records(MIN_OWN_RECORDS_PER_BATCH);
            let effects = self.membership.gossip(now);
            self.apply_effects(now, effects, &mut actions);
        }
        // Send again soon if this node's records are waiting for queue space, or if the queue is
        // long. They would otherwise wait for anti-entropy or for foca's periodic round. The queue
        // grows long when a partition heals, because every member then gets a new SWIM identity.
        if !self.unsent.is_empty()
            || self.membership.backlog() > BACKLOG_THRESHOLD
            || self.membership.needs_extra_rounds()
        {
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
        if self.timers.next_sync <= now && self.may_skip_sync(now) {
            self.timers.next_sync = now + self.jittered(MAX_SYNC_INTERVAL);
        }
        if self.timers.next_sync <= now {
            let partner = self.timers.sync_peer.take();
            self.timers.next_sync = now + self.jittered(MAX_SYNC_INTERVAL);
            let is_other_member = |node: &NodeId| {
                self.member_list.public_key(*node).is_some() && *node != self.local_node
            };
            let partner = partner.filter(is_other_member);
            let peer = match self.is_caught_up() {
                true => partner.or_else(|| self.choose_sync_peer()),
                false => self.next_catch_up_peer(now, partner),
            };
            actions.extend(peer.map(|peer| GossipAction::RequestSync { peer }));
        }
        actions
    }

    /// Whether nothing suggests that this node has missed a record since its last exchange.
    fn may_skip_sync(&self, now: Instant) -> bool {
        let last_sync = self.timers.last_sync_response;
        (self.membership.quiet_since()).is_some_and(|since| since < last_sync)
            && now.since(last_sync) < QUIET_SYNC_INTERVAL
            && self.timers.idle_syncs > 0
            && self.timers.sync_peer.is_none()
            && self.is_caught_up()
    }

    /// Schedules an anti-entropy exchange if the broadcast queue evicts records before their last
    /// transmission. The other nodes' queues are then full too, so this node may have missed a record.
    fn schedule_sync_if_overflowing(&mut self, now: Instant) {
        // The queue of an isolated node stays full until a member returns.
        let is_isolated = self.membership.up().is_empty();
        let is_syncing = now.since(self.timers.last_sync_response) < MIN_SYNC_INTERVAL / 2;
        if self.membership.record_backlog() > NEARLY_FULL && !is_isolated && !is_syncing {
            let soon = now + self.jittered(MIN_SYNC_INTERVAL);
            self.timers.schedule_sync(soon, self.timers.sync_peer);
        }
    }

    /// Multiplies `duration` by a random factor between 0.5 and 1.5, so that nodes that started
    /// together do not stay synchronized.
    pub(super) fn jittered(&mut self, duration: Duration) -> Duration {
        duration.mul_f64(self.rng.random_range(0.5..1.5))
    }
}
