//! Connects anti-entropy exchanges to the [`Gossip`] state machine, both as initiator and as
//! responder.

use overlay_cluster::id::NodeId;
use overlay_primitives::{time::Instant, token_bucket::TokenBucket};

use super::{Gossip, GossipAction, RecordOutcome};
use crate::{
    anti_entropy::{self, SyncError, SyncInitiator},
    limits::SYNC_REQUEST_RATE,
    member_keys::MemberKeyLookup,
    membership::MAX_BROADCASTS,
    record::{SignatureVerifier, SignedRecord},
};

/// Number of invalid signatures after which the remaining records of a message are skipped.
///
/// Signature checks are expensive, and a correct member never forwards a record without verifying
/// it.
const MAX_FORGED_RECORDS: u32 = 16;

/// An anti-entropy exchange in progress that this node initiated.
#[derive(Debug)]
pub struct SyncSession {
    initiator: SyncInitiator,
    /// Whether the peer has sent at least one record that this node did not have.
    has_new_records: bool,
    down: Vec<NodeId>,
}

impl SyncSession {
    pub const fn peer(&self) -> NodeId {
        self.initiator.peer()
    }
}

impl<R: MemberKeyLookup> Gossip<R> {
    /// Starts an anti-entropy exchange, and returns its state and the first request for the peer.
    pub fn start_sync(&mut self, peer: NodeId) -> (SyncSession, Vec<u8>) {
        let (initiator, message) = SyncInitiator::start(peer, !self.timers.synced, &self.store);
        let sync = SyncSession {
            initiator,
            has_new_records: false,
            down: Vec::new(),
        };
        (sync, message)
    }

    /// Processes the peer's response, and returns the next request and the resulting actions.
    ///
    /// The request is `None` when the exchange is complete. The caller must then call
    /// [`Gossip::finish_sync`].
    pub fn continue_sync(
        &mut self,
        now: Instant,
        sync: &mut SyncSession,
        response: &[u8],
    ) -> Result<(Option<Vec<u8>>, Vec<GossipAction>), SyncError> {
        let mut actions = Vec::new();
        // Fail before records are stored, because an error would drop the actions that report them.
        sync.initiator.check_rounds()?;
        let progress = sync.initiator.receive(response, &self.store)?;
        self.timers.last_sync_response = now;
        self.extend_catch_up(now);
        sync.down.extend(progress.down);
        sync.has_new_records |=
            self.apply_records(now, sync.peer(), &progress.records, &mut actions);
        Ok((sync.initiator.next_request(&self.store)?, actions))
    }

    /// Processes a sync request and returns the response. The caller must have authenticated `peer`
    /// by its certificate.
    pub fn handle_sync_request(
        &mut self,
        now: Instant,
        peer: NodeId,
        message: &[u8],
    ) -> Result<(Vec<u8>, Vec<GossipAction>), SyncError> {
        if self.member_list.public_key(peer).is_none() {
            return Err(SyncError::NotMember(peer));
        }
        let full = || TokenBucket::full(SYNC_REQUEST_RATE, now);
        if !self
            .sync_request_limits
            .entry(peer)
            .or_insert_with(full)
            .try_acquire(now)
        {
            return Err(SyncError::Busy);
        }
        let mut actions = Vec::new();
        let mut responder = anti_entropy::decode_request(message)?;
        // The responder cannot tell when an exchange is complete, so a node that still waits for
        // its first exchange starts one with this running member.
        if !self.timers.synced && !self.is_caught_up() {
            self.timers.sync_peer = Some(peer);
        }
        let records = std::mem::take(&mut responder.records);
        self.apply_records(now, peer, &records, &mut actions);
        let reply = responder.reply(&self.store, &self.member_list, self.membership.down());
        Ok((reply, actions))
    }

    /// Finishes an exchange and schedules the next one. `sync` is `None` if the peer was
    /// unreachable or the exchange failed.
    pub fn finish_sync(
        &mut self,
        now: Instant,
        peer: NodeId,
        sync: Option<SyncSession>,
    ) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        // The catch-up has its own retry schedule.
        if sync.is_none() && !self.is_caught_up() {
            return actions;
        }
        let has_new_records = sync.as_ref().is_some_and(|sync| sync.has_new_records);
        self.timers.idle_syncs = match has_new_records {
            true => 0,
            false => self.timers.idle_syncs.saturating_add(1),
        };
        if let Some(sync) = sync {
            self.timers.synced = true;
            self.advance_catch_up(now);
            let effects = self.membership.mark_down(now, &sync.down);
            self.apply_effects(now, effects, &mut actions);
            if !self.membership.is_up(peer) {
                let effects = self.membership.announce_to(now, peer);
                self.apply_effects(now, effects, &mut actions);
            }
        }
        let interval = self.timers.sync_interval();
        let next = now + self.jittered(interval);
        self.timers.schedule_sync(next, None);
        actions
    }

    /// Applies the records of a sync message, and returns whether any of them was new.
    fn apply_records(
        &mut self,
        now: Instant,
        peer: NodeId,
        records: &[SignedRecord],
        actions: &mut Vec<GossipAction>,
    ) -> bool {
        let (mut has_new_records, mut forged) = (false, 0);
        for of_owner in records.chunk_by(|a, b| a.owner() == b.owner()) {
            let mut verifier = SignatureVerifier::for_signatures(of_owner.len());
            let mut batch_end = 0;
            for (index, signed) in of_owner.iter().enumerate() {
                let rebroadcast = self.should_rebroadcast(peer, signed.owner());
                match self.apply_record(now, signed, rebroadcast, &mut verifier, actions) {
                    RecordOutcome::New => {
                        has_new_records = true;
                        // Only a new record starts a batch, so replayed records stay cheap.
                        if index >= batch_end
                            && let Some(key) = self.member_list.public_key(signed.owner())
                        {
                            let rest = &of_owner[index + 1..];
                            SignedRecord::verify_ahead(rest, self.cluster, key, &mut verifier);
                            batch_end = index + SignatureVerifier::BATCH_LEN;
                        }
                    }
                    RecordOutcome::Ignored => {}
                    RecordOutcome::Forged => forged += 1,
                }
                if forged == MAX_FORGED_RECORDS {
                    return has_new_records;
                }
            }
        }
        has_new_records
    }

    /// Returns whether a record received through anti-entropy should also be gossiped to other
    /// nodes.
    ///
    /// A record that comes directly from its owner is forwarded if the queue has room, because other nodes
    /// probably lack it too. Other records are forwarded only while the broadcast queue is short,
    /// because a node that catches up after an outage receives many records that all other nodes
    /// already have.
    fn should_rebroadcast(&self, peer: NodeId, owner: NodeId) -> bool {
        const MAX_BACKLOG: usize = 32;
        let limit = if peer == owner {
            MAX_BROADCASTS
        } else {
            MAX_BACKLOG
        };
        self.membership.record_backlog() < limit
    }
}
