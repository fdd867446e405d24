//! Drives foca, the SWIM implementation: runs its timers and validates the messages passed to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use foca::{
    BroadcastHandler, Foca, Identity as _, Invalidates, Member, Message as Kind, Notification,
    Runtime, Timer,
};
use overlay_cluster::id::{Generation, NodeId};
use overlay_primitives::{time::Instant, token_bucket::TokenBucket};
use rand::{SeedableRng as _, rngs::StdRng};

use super::{GossipIdentity, Message, config, pacing::Pacing, wire::FocaCodec};
use crate::{
    envelope::MAX_PAYLOAD_LEN,
    limits::HINT_RATE,
    record::{RecordError, RecordKey, RecordVersion, SignedRecord},
};

/// Maximum number of records in the broadcast queue. A further record evicts the oldest one, which
/// has usually been sent the most often. Anti-entropy repairs the resulting misses.
pub const MAX_BROADCASTS: usize = 256;
/// The number of queued records for which [`GossipMembership::gossip`] adds a round of datagrams.
const RECORDS_PER_ROUND: usize = 16;
/// Maximum number of rounds per call of [`GossipMembership::gossip`]. It limits a node's traffic
/// while many endpoints change.
const MAX_ROUNDS: usize = 4;
/// The number of rounds that a record adds if it needs a datagram of its own. A round has three
/// datagrams, and a record is transmitted about twelve times.
const ROUNDS_PER_LARGE_RECORD: usize = 4;

/// Maximum amount by which a third party's update may raise a member's rejoin counter. The limit
/// does not apply to datagrams from the member itself.
const MAX_REJOIN_ADVANCE: u32 = 4;

/// The time between two announcements of a node that considers all other members down.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// A notification that the failure detector considers a member to have come up or gone down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LivenessHint {
    Up(NodeId),
    Down(NodeId),
}

/// The datagrams and liveness changes that result from a call to foca.
#[derive(Debug, Default)]
pub struct MembershipEffects {
    /// The payloads to encrypt and send, each with its destination node.
    pub sends: Vec<(NodeId, Vec<u8>)>,
    pub hints: Vec<LivenessHint>,
}

type Timers = BTreeMap<(Instant, u64), Timer<GossipIdentity>>;

pub struct GossipMembership {
    foca: Foca<GossipIdentity, FocaCodec, StdRng, RecordBroadcastHandler>,
    timers: Timers,
    /// A counter that orders timers with the same deadline.
    sequence: u64,
    /// The newest identity of each member.
    identities: BTreeMap<NodeId, GossipIdentity>,
    up: BTreeSet<NodeId>,
    /// The members in `identities` that are not in `up`.
    down: BTreeSet<NodeId>,
    /// Rate-limits this node's re-announcements to members that had declared it down.
    reannounce_limit: TokenBucket,
    /// The rounds that large records still need, in addition to those for the queue's length.
    extra_rounds: usize,
    /// The member whose next list of live members overrides this node's own observations.
    authority: Option<NodeId>,
    /// The time of the next [`Self::search`]. `None` unless all other members are down.
    search_at: Option<Instant>,
    /// The member that the last search tried.
    searched: Option<NodeId>,
    pacing: Pacing,
}

struct FocaRuntime<'a> {
    now: Instant,
    timers: &'a mut Timers,
    sequence: &'a mut u64,
    identities: &'a BTreeMap<NodeId, GossipIdentity>,
    up: &'a mut BTreeSet<NodeId>,
    down: &'a mut BTreeSet<NodeId>,
    effects: &'a mut MembershipEffects,
}

impl Runtime<GossipIdentity> for FocaRuntime<'_> {
    fn notify(&mut self, notification: Notification<'_, GossipIdentity>) {
        match notification {
            Notification::MemberUp(id) => {
                if self.up.insert(id.node) {
                    self.down.remove(&id.node);
                    self.effects.hints.push(LivenessHint::Up(id.node));
                }
            }
            Notification::MemberDown(id) => {
                if self.up.remove(&id.node) {
                    if self.identities.contains_key(&id.node) {
                        self.down.insert(id.node);
                    }
                    self.effects.hints.push(LivenessHint::Down(id.node));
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
    pub fn new(local: GossipIdentity, nodes: usize, seed: [u8; 32], now: Instant) -> Self {
        let rng = StdRng::from_seed(seed);
        Self {
            foca: Foca::with_custom_broadcast(
                local,
                config(nodes),
                rng,
                FocaCodec,
                RecordBroadcastHandler::default(),
            ),
            timers: BTreeMap::new(),
            sequence: 0,
            identities: BTreeMap::new(),
            up: BTreeSet::new(),
            down: BTreeSet::new(),
            reannounce_limit: TokenBucket::full(HINT_RATE, now),
            extra_rounds: 0,
            authority: None,
            search_at: None,
            searched: None,
            pacing: Pacing::default(),
        }
    }

    /// Calls foca, collects the resulting effects, and returns whether the call succeeded.
    ///
    /// Errors are safe to ignore. They indicate invalid input from a peer or an obsolete timer, and
    /// foca's state stays valid.
    fn with_foca(
        &mut self,
        now: Instant,
        effects: &mut MembershipEffects,
        call: impl FnOnce(
            &mut Foca<GossipIdentity, FocaCodec, StdRng, RecordBroadcastHandler>,
            &mut FocaRuntime<'_>,
        ) -> Result<(), foca::Error>,
    ) -> bool {
        let mut runtime = FocaRuntime {
            now,
            timers: &mut self.timers,
            sequence: &mut self.sequence,
            identities: &self.identities,
            up: &mut self.up,
            down: &mut self.down,
            effects,
        };
        let result = call(&mut self.foca, &mut runtime);
        if self.backlog() > 0 {
            self.pacing.disturb(now);
        }
        let is_isolated = self.up.is_empty() && !self.down.is_empty();
        self.search_at = is_isolated.then(|| self.search_at.unwrap_or(now + SEARCH_INTERVAL));
        result.is_ok()
    }

    /// Adds a member whose signed node record has arrived, so that foca starts probing it.
    pub fn add_member(
        &mut self,
        now: Instant,
        node: NodeId,
        generation: Generation,
    ) -> MembershipEffects {
        let mut effects = MembershipEffects::default();
        let identity = GossipIdentity {
            node,
            generation,
            rejoined: 0,
        };
        let newer = |known: &GossipIdentity| identity.win_addr_conflict(known);
        if node != self.foca.identity().node && self.identities.get(&node).is_none_or(newer) {
            self.identities.insert(node, identity);
            if !self.up.contains(&node) {
                self.down.insert(node);
            }
            let member = std::iter::once(Member::alive(identity));
            self.with_foca(now, &mut effects, |foca, runtime| {
                foca.apply_many(member, false, runtime)
            });
        }
        effects
    }

    /// Processes the SWIM part of an authenticated datagram. The caller handles the records.
    ///
    /// `generation_of` returns the generation of a member's newest signed node record. The
    /// following input is dropped:
    ///
    /// - the whole message, if its source is not the sender of the datagram,
    /// - claims about any node, including the sender, whose generation does not match that node's
    ///   signed record,
    /// - an update that raises another member's rejoin counter by a large step, because it would
    ///   override that member's own messages.
    pub fn receive(
        &mut self,
        now: Instant,
        sender: NodeId,
        mut message: Message<'_>,
        generation_of: impl Fn(NodeId) -> Option<Generation>,
    ) -> MembershipEffects {
        let mut effects = MembershipEffects::default();
        let source = message.header.src;
        if source.node != sender || generation_of(sender) != Some(source.generation) {
            return effects;
        }
        self.update_identity(source);
        let local = *self.foca.identity();
        let is_feed = message.header.message == Kind::Feed;
        let overrides = self
            .authority
            .take_if(|it| is_feed && *it == sender)
            .is_some();
        let known = &self.identities;
        message.members.retain(|member| {
            let id = member.id();
            if id.node == local.node {
                return id.generation == local.generation && id.rejoined <= local.rejoined;
            }
            let max_rejoined = known
                .get(&id.node)
                .map_or(0, |known| known.rejoined.saturating_add(MAX_REJOIN_ADVANCE));
            (overrides || id.rejoined <= max_rejoined)
                && generation_of(id.node) == Some(id.generation)
        });
        for member in &message.members {
            self.update_identity(*member.id());
            // Foca never revives an identity that it has declared down.
            if overrides && self.down.contains(&member.id().node) {
                self.with_foca(now, &mut effects, |foca, runtime| {
                    foca.handle_timer(Timer::RemoveDown(*member.id()), runtime)
                });
            }
        }
        let Ok(payload) = message.encode_without_records() else {
            return effects;
        };
        self.with_foca(now, &mut effects, |foca, runtime| {
            foca.handle_data(&payload, runtime)
        });
        // If the sender had declared this node down, announce this node's new SWIM identity to the
        // sender. The sender does the same if this node had declared it down, which heals a
        // partition within a few round trips.
        let declared_down = message.header.message == Kind::TurnUndead;
        if declared_down && *self.foca.identity() != local && self.reannounce_limit.try_acquire(now)
        {
            self.with_foca(now, &mut effects, |foca, runtime| {
                foca.announce(source, runtime)
            });
        }
        effects
    }

    fn update_identity(&mut self, identity: GossipIdentity) {
        if identity.node != self.foca.identity().node {
            if !self.up.contains(&identity.node) {
                self.down.insert(identity.node);
            }
            let known = self.identities.entry(identity.node).or_insert(identity);
            if identity.win_addr_conflict(known) {
                *known = identity;
            }
        }
    }

    /// Marks the given nodes as down. A node that has just started gets this list from its first
    /// anti-entropy peer.
    pub fn mark_down(&mut self, now: Instant, down: &[NodeId]) -> MembershipEffects {
        let mut effects = MembershipEffects::default();
        for node in down {
            if let Some(identity) = self.identities.get(node) {
                let member = std::iter::once(Member::down(*identity));
                self.with_foca(now, &mut effects, |foca, runtime| {
                    foca.apply_many(member, false, runtime)
                });
            }
        }
        effects
    }

    /// Stops tracking a node that has left the member list.
    pub fn remove(&mut self, now: Instant, node: NodeId) -> MembershipEffects {
        let mut effects = MembershipEffects::default();
        if let Some(identity) = self.identities.remove(&node) {
            self.down.remove(&node);
            let member = std::iter::once(Member::down(identity));
            self.with_foca(now, &mut effects, |foca, runtime| {
                foca.apply_many(member, false, runtime)
            });
            self.with_foca(now, &mut effects, |foca, runtime| {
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

    /// Switches this node's SWIM identity to a higher generation.
    pub fn set_generation(&mut self, now: Instant, generation: Generation) -> MembershipEffects {
        let mut effects = MembershipEffects::default();
        let identity = GossipIdentity {
            generation,
            rejoined: 0,
            ..*self.foca.identity()
        };
        self.with_foca(now, &mut effects, |foca, runtime| {
            foca.change_identity(identity, runtime)
        });
        effects
    }

    /// Queues a record for broadcast, and evicts the oldest record if the queue is full.
    pub fn broadcast(&mut self, record: &SignedRecord) {
        let queued = self.foca.add_broadcast(record.bytes());
        debug_assert!(queued.is_ok(), "a record fits into a datagram");
        if record.bytes().len() > MAX_PAYLOAD_LEN / 2 {
            self.extra_rounds += ROUNDS_PER_LARGE_RECORD;
        }
    }

    /// Whether large records are queued that the periodic rounds would take seconds to send.
    pub const fn needs_extra_rounds(&self) -> bool {
        self.extra_rounds > 0
    }

    /// Immediately sends the queued records and updates to a few members, without waiting for the
    /// next periodic round. A longer queue is sent to more members.
    pub fn gossip(&mut self, now: Instant) -> MembershipEffects {
        let mut effects = MembershipEffects::default();
        let queued = self.record_backlog();
        let extra = self.extra_rounds.min(queued * ROUNDS_PER_LARGE_RECORD);
        self.extra_rounds = extra.saturating_sub(MAX_ROUNDS);
        let rounds = queued.div_ceil(RECORDS_PER_ROUND).max(extra);
        for _ in 0..rounds.clamp(1, MAX_ROUNDS) {
            if self.backlog() > 0 {
                self.with_foca(now, &mut effects, |foca, runtime| foca.gossip(runtime));
            }
        }
        effects
    }

    /// Announces this node to a member that is considered down, to find out whether it is reachable
    /// again.
    pub fn announce_to(&mut self, now: Instant, node: NodeId) -> MembershipEffects {
        let mut effects = MembershipEffects::default();
        if let Some(identity) = self.identities.get(&node).copied() {
            self.with_foca(now, &mut effects, |foca, runtime| {
                foca.announce(identity, runtime)
            });
        }
        effects
    }

    /// Requests the list of live members from `node`, which must have a path to all of them.
    pub fn request_live_members(&mut self, now: Instant, node: NodeId) -> MembershipEffects {
        self.authority = Some(node);
        self.announce_to(now, node)
    }

    /// Notifies a few members that this node is shutting down, so that they need not wait for
    /// failure detection.
    pub fn leave(&mut self, now: Instant) -> MembershipEffects {
        let mut effects = MembershipEffects::default();
        self.with_foca(now, &mut effects, |foca, runtime| {
            foca.leave_cluster(runtime)
        });
        effects
    }

    /// Sets whether every member watches the heartbeats that it receives.
    pub const fn rely_on_heartbeats(&mut self, is_enabled: bool) {
        self.pacing.is_enabled = is_enabled;
    }

    pub const fn relies_on_heartbeats(&self) -> bool {
        self.pacing.is_enabled
    }

    /// Records a fresh, authentic heartbeat of `node`.
    pub fn handle_heartbeat(&mut self, now: Instant, node: NodeId) {
        if self.up.contains(&node) {
            self.pacing.on_heartbeat(now, node);
        }
    }

    /// Returns the time of the last disturbance, if heartbeats currently replace most probes.
    pub fn quiet_since(&self) -> Option<Instant> {
        let is_quiet = self.backlog() == 0 && self.pacing.is_quiet(self.up.len());
        is_quiet.then_some(self.pacing.disturbed_at)
    }

    /// Returns the time and the key of foca's next timer. A quiet node postpones its probe, and the
    /// periodic timers that have nothing to send.
    fn next_timer(&self) -> Option<(Instant, (Instant, u64))> {
        if self.quiet_since().is_none() {
            return self.timers.keys().next().map(|key| (key.0, *key));
        }
        let timers = self.timers.iter().filter_map(|(key, timer)| match timer {
            Timer::PeriodicGossip(_) => None,
            Timer::PeriodicAnnounceDown(_) if self.down.is_empty() => None,
            Timer::ProbeRandomMember(_) => Some((key.0.max(self.pacing.next_quiet_probe()), *key)),
            _ => Some((key.0, *key)),
        });
        timers.min()
    }

    pub fn next_timeout(&self) -> Option<Instant> {
        let timeouts = [
            self.next_timer().map(|it| it.0),
            self.pacing.next_timeout(),
            self.search_at,
        ];
        timeouts.into_iter().flatten().min()
    }

    pub fn handle_timeout(&mut self, now: Instant) -> MembershipEffects {
        let mut effects = MembershipEffects::default();
        self.pacing.handle_timeout(now);
        while let Some((_, key)) = self.next_timer().filter(|(at, _)| *at <= now)
            && let Some(timer) = self.timers.remove(&key)
        {
            if matches!(timer, Timer::ProbeRandomMember(_)) {
                self.probe(now, &timer, &mut effects);
                continue;
            }
            let (sent, is_indirect) = (
                effects.sends.len(),
                matches!(timer, Timer::SendIndirectProbe { .. }),
            );
            self.with_foca(now, &mut effects, |foca, runtime| {
                foca.handle_timer(timer, runtime)
            });
            if is_indirect && effects.sends.len() > sent {
                self.pacing.disturb(now);
            }
        }
        if self.search_at.take_if(|at| *at <= now).is_some() {
            self.search(now, &mut effects);
        }
        effects
    }

    /// Announces this node to the next member that is down.
    ///
    /// Foca stops its own announcements while no member is up. Two isolated nodes would then find
    /// each other only through anti-entropy, which can take minutes if other members are lost.
    fn search(&mut self, now: Instant, effects: &mut MembershipEffects) {
        let next = self.down.iter().find(|it| Some(**it) > self.searched);
        self.searched = next.or(self.down.first()).copied();
        if let Some(node) = self.searched {
            let MembershipEffects { sends, hints } = self.announce_to(now, node);
            effects.sends.extend(sends);
            effects.hints.extend(hints);
        }
    }

    /// Probes a member whose heartbeat is overdue, or else the next member.
    ///
    /// Foca cannot probe a given member, so this starts probes until foca selects one. Foca abandons
    /// a probe without a verdict if its timer for indirect probes has not run. A probe that carries
    /// updates is never discarded.
    fn probe(
        &mut self,
        now: Instant,
        timer: &Timer<GossipIdentity>,
        effects: &mut MembershipEffects,
    ) {
        self.pacing.probed_at = now;
        self.pacing.overdue.retain(|node| self.up.contains(node));
        // Foca shuffles the members after each cycle.
        for remaining in (0..=2 * self.up.len()).rev() {
            let (sent, sequence, backlog) = (effects.sends.len(), self.sequence, self.backlog());
            self.with_foca(now, effects, |foca, runtime| {
                foca.handle_timer(timer.clone(), runtime)
            });
            let Some((target, _)) = effects.sends[sent..].last() else {
                return;
            };
            if self.pacing.overdue.remove(target)
                || self.pacing.overdue.is_empty()
                || backlog + self.backlog() > 0
                || remaining == 0
            {
                return;
            }
            effects.sends.truncate(sent);
            self.timers.retain(|key, timer| {
                key.1 <= sequence || matches!(timer, Timer::ChangeSuspectToDown { .. })
            });
        }
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        self.up.contains(&node)
    }

    /// Returns the members that are considered up, excluding this node.
    pub const fn up(&self) -> &BTreeSet<NodeId> {
        &self.up
    }

    /// Returns the known members that are considered down.
    pub fn down(&self) -> impl Iterator<Item = NodeId> {
        self.down.iter().copied()
    }

    /// Returns the number of membership updates and records that are queued for sending.
    pub fn backlog(&self) -> usize {
        self.foca.updates_backlog() + self.foca.custom_broadcast_backlog()
    }

    pub fn record_backlog(&self) -> usize {
        self.foca.custom_broadcast_backlog()
    }

    /// Returns the number of timers, identities and queued items. The simulation checks that this
    /// number stays bounded.
    pub fn tracked_objects(&self) -> usize {
        self.timers.len() + self.identities.len() + self.backlog()
    }
}

/// Lets foca broadcast gossip records. It does not check signatures, because records reach foca
/// only through [`GossipMembership::broadcast`], after they were verified.
#[derive(Default)]
struct RecordBroadcastHandler {
    /// The number of records that were ever queued.
    queued: u64,
}

struct BroadcastKey {
    owner: NodeId,
    key: RecordKey,
    version: RecordVersion,
    /// The position of the record among all records that were ever queued.
    sequence: u64,
}

impl Invalidates for BroadcastKey {
    fn invalidates(&self, other: &Self) -> bool {
        let is_same_record = (self.owner, self.key) == (other.owner, other.key);
        is_same_record && self.version >= other.version
            || self.sequence >= other.sequence + MAX_BROADCASTS as u64
    }
}

impl BroadcastHandler<GossipIdentity> for RecordBroadcastHandler {
    type Key = BroadcastKey;
    type Error = RecordError;

    fn receive_item(
        &mut self,
        data: &[u8],
        _sender: Option<&GossipIdentity>,
    ) -> Result<Option<BroadcastKey>, RecordError> {
        let signed = SignedRecord::decode(data)?;
        let record = signed.record();
        self.queued += 1;
        Ok(Some(BroadcastKey {
            sequence: self.queued,
            owner: record.owner,
            key: record.content.key(),
            version: record.version,
        }))
    }
}
