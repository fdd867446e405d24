//! The anti-entropy exchanges of a node.

use super::{Gossip, GossipAction, Taken};
use crate::{
    cluster::{
        gossip::{
            anti_entropy::{self, SyncError, SyncInitiator},
            limits::{SYNC_REQUEST_RATE, TokenBucket},
            member_keys::MemberKeyLookup,
            record::Signed,
        },
        id::NodeId,
    },
    time::Instant,
};

/// False signatures in one message, after which its other records are not looked at: members check what
/// they pass on, and each check takes long.
const MAX_FORGED: u32 = 16;

/// An exchange that this node has started.
#[derive(Debug)]
pub struct Sync {
    ask: SyncInitiator,
    /// Whether the exchange has brought a new record.
    learned: bool,
    down: Vec<NodeId>,
}

impl Sync {
    pub const fn peer(&self) -> NodeId {
        self.ask.peer()
    }
}

impl<R: MemberKeyLookup> Gossip<R> {
    /// Begins an exchange, and returns the first message for the peer.
    pub fn start_sync(&mut self, peer: NodeId) -> (Sync, Vec<u8>) {
        let (ask, message) = SyncInitiator::start(peer, !self.plan.synced, &self.store);
        let sync = Sync {
            ask,
            learned: false,
            down: Vec::new(),
        };
        (sync, message)
    }

    /// Takes the peer's answer and returns the next message, or `None` when the exchange is over.
    /// The caller then calls [`Gossip::end_sync`].
    pub fn continue_sync(
        &mut self,
        now: Instant,
        sync: &mut Sync,
        answer: &[u8],
    ) -> Result<(Option<Vec<u8>>, Vec<GossipAction>), SyncError> {
        let mut actions = Vec::new();
        let learned = sync.ask.receive(answer, &self.store)?;
        sync.down.extend(learned.down);
        sync.learned |= self.take_all(now, sync.peer(), learned.records, &mut actions);
        Ok((sync.ask.next_request(&self.store)?, actions))
    }

    /// Answers a message of `peer`, whose certificate the caller has checked.
    pub fn answer_sync(
        &mut self,
        now: Instant,
        peer: NodeId,
        message: &[u8],
    ) -> Result<(Vec<u8>, Vec<GossipAction>), SyncError> {
        if self.roster.public_key(peer).is_none() {
            return Err(SyncError::NotMember(peer));
        }
        let full = || TokenBucket::full(SYNC_REQUEST_RATE, now);
        if !self
            .answers
            .entry(peer)
            .or_insert_with(full)
            .try_acquire(now)
        {
            return Err(SyncError::Busy);
        }
        let mut actions = Vec::new();
        let mut answer = anti_entropy::decode_request(message)?;
        let records = std::mem::take(&mut answer.records);
        self.take_all(now, peer, records, &mut actions);
        let reply = answer.reply(&self.store, &self.roster, self.membership.down());
        Ok((reply, actions))
    }

    /// Ends an exchange. `sync` is `None` if the peer could not be reached or the exchange failed.
    pub fn end_sync(
        &mut self,
        now: Instant,
        peer: NodeId,
        sync: Option<Sync>,
    ) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let learned = sync.as_ref().is_some_and(|sync| sync.learned);
        self.plan.useless_syncs = match learned {
            true => 0,
            false => self.plan.useless_syncs.saturating_add(1),
        };
        if let Some(sync) = sync {
            self.plan.synced = true;
            let effects = self.membership.mark_down(now, &sync.down);
            self.settle(now, effects, &mut actions);
            if !self.membership.is_up(peer) {
                let effects = self.membership.ask(now, peer);
                self.settle(now, effects, &mut actions);
            }
        }
        let pause = self.plan.pause();
        let next = now + self.jittered(pause);
        self.plan.sync_by(next, None);
        actions
    }

    /// Applies the records of a message, and returns whether one was new.
    fn take_all(
        &mut self,
        now: Instant,
        peer: NodeId,
        records: Vec<Signed>,
        actions: &mut Vec<GossipAction>,
    ) -> bool {
        let (mut learned, mut forged) = (false, 0);
        for signed in records {
            let spread = self.is_news(peer, signed.owner());
            match self.take(now, signed, spread, actions) {
                Taken::New => learned = true,
                Taken::Nothing => {}
                Taken::Forged => forged += 1,
            }
            if forged == MAX_FORGED {
                break;
            }
        }
        learned
    }

    /// Whether a record from an exchange is passed on to others. A record from its own owner is,
    /// because the others lack it. Any other record is passed on only while few are waiting,
    /// because a node that was away lacks records that all others have.
    fn is_news(&self, peer: NodeId, owner: NodeId) -> bool {
        const LITTLE: usize = 32;
        peer == owner || self.membership.waiting_records() < LITTLE
    }
}
