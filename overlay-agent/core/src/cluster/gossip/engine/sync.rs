//! The anti-entropy exchanges of a node.

use super::{Gossip, GossipAction, RecordOutcome};
use crate::{
    cluster::{
        gossip::{
            anti_entropy::{self, SyncError, SyncInitiator},
            limits::{SYNC_REQUEST_RATE, TokenBucket},
            member_keys::MemberKeyLookup,
            record::SignedRecord,
        },
        id::NodeId,
    },
    time::Instant,
};

/// False signatures in one message, after which its other records are not looked at: members check what
/// they pass on, and each check takes long.
const MAX_FORGED_RECORDS: u32 = 16;

/// An exchange that this node has started.
#[derive(Debug)]
pub struct SyncSession {
    initiator: SyncInitiator,
    /// Whether the exchange has brought a new record.
    has_new_records: bool,
    down: Vec<NodeId>,
}

impl SyncSession {
    pub const fn peer(&self) -> NodeId {
        self.initiator.peer()
    }
}

impl<R: MemberKeyLookup> Gossip<R> {
    /// Begins an exchange, and returns the first message for the peer.
    pub fn start_sync(&mut self, peer: NodeId) -> (SyncSession, Vec<u8>) {
        let (initiator, message) = SyncInitiator::start(peer, !self.timers.synced, &self.store);
        let sync = SyncSession {
            initiator,
            has_new_records: false,
            down: Vec::new(),
        };
        (sync, message)
    }

    /// Takes the peer's answer and returns the next message, or `None` when the exchange is over.
    /// The caller then calls [`Gossip::finish_sync`].
    pub fn continue_sync(
        &mut self,
        now: Instant,
        sync: &mut SyncSession,
        response: &[u8],
    ) -> Result<(Option<Vec<u8>>, Vec<GossipAction>), SyncError> {
        let mut actions = Vec::new();
        let progress = sync.initiator.receive(response, &self.store)?;
        sync.down.extend(progress.down);
        sync.has_new_records |=
            self.apply_records(now, sync.peer(), progress.records, &mut actions);
        Ok((sync.initiator.next_request(&self.store)?, actions))
    }

    /// Answers a message of `peer`, whose certificate the caller has checked.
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
        let records = std::mem::take(&mut responder.records);
        self.apply_records(now, peer, records, &mut actions);
        let reply = responder.reply(&self.store, &self.member_list, self.membership.down());
        Ok((reply, actions))
    }

    /// Ends an exchange. `sync` is `None` if the peer could not be reached or the exchange failed.
    pub fn finish_sync(
        &mut self,
        now: Instant,
        peer: NodeId,
        sync: Option<SyncSession>,
    ) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let has_new_records = sync.as_ref().is_some_and(|sync| sync.has_new_records);
        self.timers.idle_syncs = match has_new_records {
            true => 0,
            false => self.timers.idle_syncs.saturating_add(1),
        };
        if let Some(sync) = sync {
            self.timers.synced = true;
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

    /// Applies the records of a message, and returns whether one was new.
    fn apply_records(
        &mut self,
        now: Instant,
        peer: NodeId,
        records: Vec<SignedRecord>,
        actions: &mut Vec<GossipAction>,
    ) -> bool {
        let (mut has_new_records, mut forged) = (false, 0);
        for signed in records {
            let rebroadcast = self.should_rebroadcast(peer, signed.owner());
            match self.apply_record(now, signed, rebroadcast, actions) {
                RecordOutcome::New => has_new_records = true,
                RecordOutcome::Ignored => {}
                RecordOutcome::Forged => forged += 1,
            }
            if forged == MAX_FORGED_RECORDS {
                break;
            }
        }
        has_new_records
    }

    /// Whether a record from an exchange is passed on to others. A record from its own owner is,
    /// because the others lack it. Any other record is passed on only while few are waiting,
    /// because a node that was away lacks records that all others have.
    fn should_rebroadcast(&self, peer: NodeId, owner: NodeId) -> bool {
        const MAX_BACKLOG: usize = 32;
        peer == owner || self.membership.record_backlog() < MAX_BACKLOG
    }
}
