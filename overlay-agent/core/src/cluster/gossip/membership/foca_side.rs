//! Runs foca with its timers, and filters what it is given.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use foca::{
    BroadcastHandler, Foca, Identity as _, Invalidates, Member, Message as Kind, Notification,
    Runtime, Timer,
};
use rand::{SeedableRng as _, rngs::StdRng};

use super::{GossipIdentity, Message, config, wire::Wire};
use crate::{
    cluster::{
        gossip::{
            limits::{HINT_RATE, TokenBucket},
            record::{RecordError, RecordKey, Signed, Version},
        },
        id::{Generation, NodeId},
    },
    time::Instant,
};

/// Most records that wait to be sent on. Anti-entropy delivers those beyond.
pub const MAX_BROADCASTS: usize = 256;

/// By how much the statements of others may advance a member's rejoin counter. The member may
/// advance it further in a datagram of its own.
const REJOINS_ACCEPTED: u32 = 4;

/// A change of what foca considers a member's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hint {
    Up(NodeId),
    Down(NodeId),
}

/// The effects of a call to foca.
#[derive(Debug, Default)]
pub struct Effects {
    /// Payloads to seal and send.
    pub sends: Vec<(NodeId, Vec<u8>)>,
    pub hints: Vec<Hint>,
}

type Timers = BTreeMap<(Instant, u64), Timer<GossipIdentity>>;

pub struct GossipMembership {
    foca: Foca<GossipIdentity, Wire, StdRng, Records>,
    timers: Timers,
    /// Gives timers of one instant an order.
    sequence: u64,
    /// The newest identity of each member.
    known: BTreeMap<NodeId, GossipIdentity>,
    up: BTreeSet<NodeId>,
    /// Limits the announcements to members that considered this node down.
    returns: TokenBucket,
}

struct Collect<'a> {
    now: Instant,
    timers: &'a mut Timers,
    sequence: &'a mut u64,
    up: &'a mut BTreeSet<NodeId>,
    effects: &'a mut Effects,
}

impl Runtime<GossipIdentity> for Collect<'_> {
    fn notify(&mut self, notification: Notification<'_, GossipIdentity>) {
        match notification {
            Notification::MemberUp(id) => {
                if self.up.insert(id.node) {
                    self.effects.hints.push(Hint::Up(id.node));
                }
            }
            Notification::MemberDown(id) => {
                if self.up.remove(&id.node) {
                    self.effects.hints.push(Hint::Down(id.node));
                }
            }
            Notification::Rename(..)
            | Notification::Active
            | Notification::Idle
            | Notification::Defunct
            | Notification::Rejoin(_) => {}
        }
    }

    fn send_to(&mut self, to: GossipIdentity, data: &[u8]) {
        self.effects.sends.push((to.node, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<GossipIdentity>, after: Duration) {
        *self.sequence += 1;
        self.timers
            .insert((self.now + after, *self.sequence), event);
    }
}

impl GossipMembership {
    pub fn new(me: GossipIdentity, nodes: usize, seed: [u8; 32], now: Instant) -> Self {
        let rng = StdRng::from_seed(seed);
        Self {
            foca: Foca::with_custom_broadcast(me, config(nodes), rng, Wire, Records),
            timers: BTreeMap::new(),
            sequence: 0,
            known: BTreeMap::new(),
            up: BTreeSet::new(),
            returns: TokenBucket::full(HINT_RATE, now),
        }
    }

    /// Calls foca and gathers the effects. An error is ignored: it reports invalid input of a peer
    /// or a timer that events have overtaken, and leaves foca's state valid.
    fn with(
        &mut self,
        now: Instant,
        effects: &mut Effects,
        call: impl FnOnce(
            &mut Foca<GossipIdentity, Wire, StdRng, Records>,
            &mut Collect<'_>,
        ) -> Result<(), foca::Error>,
    ) -> bool {
        let mut collect = Collect {
            now,
            timers: &mut self.timers,
            sequence: &mut self.sequence,
            up: &mut self.up,
            effects,
        };
        call(&mut self.foca, &mut collect).is_ok()
    }

    /// Adds a member with a signed node record, so that foca probes it.
    pub fn learn(&mut self, now: Instant, node: NodeId, generation: Generation) -> Effects {
        let mut effects = Effects::default();
        let identity = GossipIdentity {
            node,
            generation,
            rejoined: 0,
        };
        let newer = |known: &GossipIdentity| identity.win_addr_conflict(known);
        if node != self.foca.identity().node && self.known.get(&node).is_none_or(newer) {
            self.known.insert(node, identity);
            let member = std::iter::once(Member::alive(identity));
            self.with(now, &mut effects, |foca, runtime| {
                foca.apply_many(member, false, runtime)
            });
        }
        effects
    }

    /// Takes a message of an authentic sender, without its records. `generation_of` returns the
    /// generation of a member's newest signed record. These parts are dropped:
    ///
    /// - a message whose source is not the sender of the datagram,
    /// - statements of the sender about itself or others that name a start without a signed record,
    /// - a statement that another member has rejoined many times at once, which would override that
    ///   member's own messages.
    pub fn receive(
        &mut self,
        now: Instant,
        sender: NodeId,
        mut message: Message<'_>,
        generation_of: impl Fn(NodeId) -> Option<Generation>,
    ) -> Effects {
        let mut effects = Effects::default();
        let source = message.header.src;
        if source.node != sender || generation_of(sender) != Some(source.generation) {
            return effects;
        }
        self.note(source);
        let me = *self.foca.identity();
        let known = &self.known;
        message.members.retain(|member| {
            let id = member.id();
            if id.node == me.node {
                return id.generation == me.generation && id.rejoined <= me.rejoined;
            }
            let believed = known
                .get(&id.node)
                .map_or(0, |known| known.rejoined.saturating_add(REJOINS_ACCEPTED));
            id.rejoined <= believed && generation_of(id.node) == Some(id.generation)
        });
        for member in &message.members {
            self.note(*member.id());
        }
        let Ok(payload) = message.without_records() else {
            return effects;
        };
        self.with(now, &mut effects, |foca, runtime| {
            foca.handle_data(&payload, runtime)
        });
        // The sender considered this node down, so it is sent the new identity. It answers in the
        // same way if this node considers it down, so a partition heals in a few round trips.
        let told = message.header.message == Kind::TurnUndead;
        if told && *self.foca.identity() != me && self.returns.try_acquire(now) {
            self.with(now, &mut effects, |foca, runtime| {
                foca.announce(source, runtime)
            });
        }
        effects
    }

    fn note(&mut self, identity: GossipIdentity) {
        if identity.node != self.foca.identity().node {
            let known = self.known.entry(identity.node).or_insert(identity);
            if identity.win_addr_conflict(known) {
                *known = identity;
            }
        }
    }

    /// Takes the nodes that a peer reports as down, on a node that has just started.
    pub fn mark_down(&mut self, now: Instant, down: &[NodeId]) -> Effects {
        let mut effects = Effects::default();
        for node in down {
            if let Some(identity) = self.known.get(node) {
                let member = std::iter::once(Member::down(*identity));
                self.with(now, &mut effects, |foca, runtime| {
                    foca.apply_many(member, false, runtime)
                });
            }
        }
        effects
    }

    /// Removes a node that has left the roster.
    pub fn remove(&mut self, now: Instant, node: NodeId) -> Effects {
        let mut effects = Effects::default();
        if let Some(identity) = self.known.remove(&node) {
            let member = std::iter::once(Member::down(identity));
            self.with(now, &mut effects, |foca, runtime| {
                foca.apply_many(member, false, runtime)
            });
            self.with(now, &mut effects, |foca, runtime| {
                foca.handle_timer(Timer::RemoveDown(identity), runtime)
            });
            self.timers.retain(|_, timer| match timer {
                Timer::SendIndirectProbe { probed_id: id, .. }
                | Timer::ChangeSuspectToDown { member_id: id, .. }
                | Timer::RemoveDown(id) => id.node != node,
                _ => true,
            });
        }
        effects
    }

    /// Adapts foca's parameters to the number of members.
    pub fn resize(&mut self, nodes: usize) {
        let allowed = self.foca.set_config(config(nodes));
        debug_assert!(allowed.is_ok(), "only sizes change");
    }

    /// Continues under a later generation of this node.
    pub fn renew(&mut self, now: Instant, generation: Generation) -> Effects {
        let mut effects = Effects::default();
        let identity = GossipIdentity {
            generation,
            rejoined: 0,
            ..*self.foca.identity()
        };
        self.with(now, &mut effects, |foca, runtime| {
            foca.change_identity(identity, runtime)
        });
        effects
    }

    /// Queues a record for dissemination, and returns whether there was room.
    pub fn spread(&mut self, record: &Signed) -> bool {
        self.foca.custom_broadcast_backlog() < MAX_BROADCASTS
            && self.foca.add_broadcast(record.bytes()).is_ok()
    }

    /// Sends the queued records to a few members at once, without waiting for the next period.
    pub fn gossip(&mut self, now: Instant) -> Effects {
        let mut effects = Effects::default();
        if self.backlog() > 0 {
            self.with(now, &mut effects, |foca, runtime| foca.gossip(runtime));
        }
        effects
    }

    /// Probes a member that is considered down.
    pub fn ask(&mut self, now: Instant, node: NodeId) -> Effects {
        let mut effects = Effects::default();
        if let Some(identity) = self.known.get(&node).copied() {
            self.with(now, &mut effects, |foca, runtime| {
                foca.announce(identity, runtime)
            });
        }
        effects
    }

    /// Announces to a few members that this node stops, so that no member has to detect it.
    pub fn leave(&mut self, now: Instant) -> Effects {
        let mut effects = Effects::default();
        self.with(now, &mut effects, |foca, runtime| {
            foca.leave_cluster(runtime)
        });
        effects
    }

    pub fn next_timeout(&self) -> Option<Instant> {
        self.timers.first_key_value().map(|((at, _), _)| *at)
    }

    pub fn handle_timeout(&mut self, now: Instant) -> Effects {
        let mut effects = Effects::default();
        while let Some(entry) = self.timers.first_entry()
            && entry.key().0 <= now
        {
            let timer = entry.remove();
            self.with(now, &mut effects, |foca, runtime| {
                foca.handle_timer(timer, runtime)
            });
        }
        effects
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        self.up.contains(&node)
    }

    /// The members that are considered up, without this node.
    pub const fn up(&self) -> &BTreeSet<NodeId> {
        &self.up
    }

    /// The known members that are considered down.
    pub fn down(&self) -> impl Iterator<Item = NodeId> {
        self.known
            .keys()
            .copied()
            .filter(|node| !self.up.contains(node))
    }

    /// The number of member updates and records that wait to be sent.
    pub fn backlog(&self) -> usize {
        self.foca.updates_backlog() + self.foca.custom_broadcast_backlog()
    }

    pub fn waiting_records(&self) -> usize {
        self.foca.custom_broadcast_backlog()
    }

    /// The number of objects in memory, for which the simulation checks a bound.
    pub fn held(&self) -> usize {
        self.timers.len() + self.known.len() + self.backlog()
    }
}

/// foca's handler for records. Each record was checked before it reaches foca: see
/// [`GossipMembership::spread`].
struct Records;

struct Waiting {
    owner: NodeId,
    key: RecordKey,
    version: Version,
}

impl Invalidates for Waiting {
    fn invalidates(&self, other: &Self) -> bool {
        (self.owner, self.key) == (other.owner, other.key) && self.version >= other.version
    }
}

impl BroadcastHandler<GossipIdentity> for Records {
    type Key = Waiting;
    type Error = RecordError;

    fn receive_item(
        &mut self,
        data: &[u8],
        _sender: Option<&GossipIdentity>,
    ) -> Result<Option<Waiting>, RecordError> {
        let signed = Signed::decode(data)?;
        let record = signed.record();
        Ok(Some(Waiting {
            owner: record.owner,
            key: record.content.key(),
            version: record.version,
        }))
    }
}
