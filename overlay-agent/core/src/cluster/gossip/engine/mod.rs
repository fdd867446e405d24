//! One node's gossip, without I/O.
//!
//! Bytes and time are the inputs, and [`GossipAction`]s are the outputs. The caller
//!
//! - hands every datagram to [`Gossip::handle_datagram`] and sends what comes back,
//! - calls [`Gossip::handle_timeout`] at [`Gossip::next_timeout`],
//! - publishes the node's records and calls [`Gossip::finish_publishing`] once all of them are published,
//! - carries anti-entropy over mutual TLS when [`GossipAction::RequestSync`] asks for it,
//! - reports when an epoch is staged, activated and retired, and who is in the roster.

mod peers;
mod publish;
mod sync;
mod timers;

pub use publish::PublishError;
pub use sync::SyncSession;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ed25519_dalek::SigningKey;
use rand::{SeedableRng as _, rngs::StdRng};

use super::{
    envelope::{BootNonce, EnvelopeOpener, EnvelopeSealer, EpochId, OpenError, SenderLookup},
    limits::{DatagramLimiter, HINT_RATE, TokenBucket},
    member_keys::MemberKeyLookup,
    membership::{self, GossipIdentity, GossipMembership, LivenessHint, MembershipEffects},
    record::{RecordKey, SignedRecord},
    store::{RecordStore, RecordStoreError},
};
use crate::{
    cluster::id::{ClusterId, EpochName, Generation, NodeId},
    secret::Secret,
    time::Instant,
};

/// What the caller of [`Gossip`] must do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipAction {
    /// Send a datagram.
    Send { to: SocketAddr, bytes: Vec<u8> },
    /// The record of this key has changed: [`Gossip::store`] has the live one, if there is one.
    RecordChanged { owner: NodeId, key: RecordKey },
    /// A member seems to be up or down. It is only for display, because a hint must not change the
    /// data plane.
    MemberHint { node: NodeId, up: bool },
    /// Ask a manager for newer epochs, because a datagram names one that this node does not accept.
    /// The epoch and the sender `from` are not authenticated.
    EpochHint { epoch: EpochId, from: NodeId },
    /// Run anti-entropy with this member, beginning with [`Gossip::start_sync`].
    RequestSync { peer: NodeId },
    /// Store this generation as that of the node. Other nodes have records of this node with a
    /// higher version than it has written, so its count of starts was lost, and it continues with
    /// this generation.
    GenerationRaised { generation: Generation },
}

/// The identity of this node, and what gossip needs to start.
pub struct GossipSettings {
    pub cluster: ClusterId,
    pub key: SigningKey,
    /// The number of this start of the agent, larger than that of every earlier start.
    pub generation: Generation,
    /// Random bytes that are new with every start.
    pub boot: BootNonce,
    /// The seed of every random choice.
    pub seed: [u8; 32],
    /// The managers, with which anti-entropy begins before the addresses of other members are
    /// known.
    pub managers: Vec<NodeId>,
}

/// Time from a member's return to the anti-entropy exchange with it.
const REJOIN_SYNC_DELAY: Duration = Duration::from_secs(2);

/// How long the records of a node that left are expected from others.
const DEPARTED_RETENTION: Duration = Duration::from_secs(600);
/// How long after its start a node may hear of some that left just before.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// The most nodes that are remembered for that.
const MAX_DEPARTED: usize = 1024;

/// Counts of datagrams, and of what was refused in them, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GossipCounters {
    /// Datagrams to members.
    pub sent: u64,
    /// Datagrams that members have made.
    pub received: u64,
    /// Datagrams that were dropped because they exceeded a rate limit.
    pub rate_limited: u64,
    /// Datagrams that were not opened for any other reason than the next two.
    pub unopened: u64,
    /// Datagrams that were received before or are too old.
    pub replayed: u64,
    /// Datagrams with a wrong tag.
    pub forged: u64,
    /// Payloads or records that no valid agent writes.
    pub malformed: u64,
    /// Records without a valid signature of their owner, or of a node that is not a member.
    pub unverified_records: u64,
    /// Records beyond the quota of their owner.
    pub over_quota: u64,
    /// Datagrams that were not sent, because a key, an address or a counter was missing.
    pub unsent: u64,
}

pub struct Gossip<R> {
    local_node: NodeId,
    cluster: ClusterId,
    key: SigningKey,
    generation: Generation,
    /// The counter in the version of this node's next record.
    counter: u64,
    member_list: R,
    managers: Vec<NodeId>,
    store: RecordStore,
    sealer: EnvelopeSealer,
    opener: EnvelopeOpener,
    membership: GossipMembership,
    limiter: DatagramLimiter,
    epoch_hint_limit: TokenBucket,
    generation_raise_limit: TokenBucket,
    /// One bucket for each member that sends questions of anti-entropy.
    sync_request_limits: BTreeMap<NodeId, TokenBucket>,
    /// The addresses in the signed records of members, with the number of members that have each.
    addresses: BTreeMap<IpAddr, u32>,
    started: Instant,
    /// Nodes that were members until lately: others still pass their records on.
    departed: BTreeMap<NodeId, Instant>,
    /// Own records for which dissemination had no room.
    unsent: BTreeSet<RecordKey>,
    timers: timers::GossipTimers,
    counters: GossipCounters,
    rng: StdRng,
}

/// What became of a record that another node sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordOutcome {
    New,
    /// It was known, or is refused without a look at its signature.
    Ignored,
    /// It has not the signature of its owner.
    Forged,
}

/// The senders from which the envelope accepts datagrams.
struct KnownSenders<'a, R> {
    local_node: NodeId,
    member_list: &'a R,
    store: &'a RecordStore,
}

impl<R: MemberKeyLookup> SenderLookup for KnownSenders<'_, R> {
    fn is_member(&self, node: NodeId) -> bool {
        node != self.local_node && self.member_list.public_key(node).is_some()
    }

    fn boot_nonce(&self, node: NodeId) -> Option<BootNonce> {
        Some(self.store.node_record(node)?.1.boot)
    }
}

impl<R: MemberKeyLookup> Gossip<R> {
    pub fn new(now: Instant, settings: GossipSettings, member_list: R) -> Self {
        let GossipSettings {
            cluster,
            key,
            generation,
            boot,
            seed,
            managers,
        } = settings;
        let local_node = NodeId::of(&key.verifying_key());
        let mut rng = StdRng::from_seed(seed);
        let identity = GossipIdentity {
            node: local_node,
            generation,
            rejoined: 0,
        };
        let seed = rand::RngExt::random(&mut rng);
        Self {
            local_node,
            cluster,
            key,
            generation,
            counter: 0,
            store: RecordStore::new(cluster),
            sealer: EnvelopeSealer::new(local_node, boot),
            opener: EnvelopeOpener::default(),
            membership: GossipMembership::new(identity, member_list.len(), seed, now),
            limiter: DatagramLimiter::new(now),
            epoch_hint_limit: TokenBucket::full(HINT_RATE, now),
            generation_raise_limit: TokenBucket::full(HINT_RATE, now),
            sync_request_limits: BTreeMap::new(),
            addresses: BTreeMap::new(),
            started: now,
            departed: BTreeMap::new(),
            unsent: BTreeSet::new(),
            timers: timers::GossipTimers::new(now),
            counters: GossipCounters::default(),
            member_list,
            managers,
            rng,
        }
    }

    pub const fn id(&self) -> NodeId {
        self.local_node
    }

    /// All records, including those of this node.
    pub const fn store(&self) -> &RecordStore {
        &self.store
    }

    pub const fn membership(&self) -> &GossipMembership {
        &self.membership
    }

    pub const fn counters(&self) -> GossipCounters {
        self.counters
    }

    /// Accepts datagrams of a staged or active epoch.
    pub fn accept_epoch(&mut self, epoch: EpochName, secret: &Secret) {
        self.opener.accept(epoch, secret);
    }

    /// Accepts an epoch, and seals with it from this call on.
    pub fn activate_epoch(&mut self, epoch: EpochName, secret: &Secret) {
        self.opener.accept(epoch, secret);
        self.sealer.activate(epoch, secret);
    }

    /// Ends the grace period of an epoch, whose secret and keys are zeroized.
    pub fn retire_epoch(&mut self, epoch: EpochName) {
        self.opener.retire(epoch.into());
        self.sealer.retire(epoch.into());
    }

    /// Replaces the roster, and removes everything of nodes that are not in it.
    pub fn set_member_list(&mut self, now: Instant, member_list: R) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let removed: Vec<_> = self
            .member_list
            .members()
            .filter(|node| member_list.public_key(*node).is_none())
            .collect();
        self.departed
            .retain(|_, since| now.since(*since) < DEPARTED_RETENTION);
        for node in removed {
            if self.departed.len() < MAX_DEPARTED {
                self.departed.insert(node, now);
            }
            if let Some((_, record)) = self.store.node_record(node) {
                let address = record.control.ip();
                self.release_address(address);
            }
            self.opener.remove_node(node);
            self.timers.down.remove(&node);
            self.sync_request_limits.remove(&node);
            let effects = self.membership.remove(now, node);
            self.apply_effects(now, effects, &mut actions);
        }
        self.member_list = member_list;
        for change in self.store.retain_members(&self.member_list) {
            let owner = change.owner;
            let keys = change.keys.into_iter();
            actions.extend(keys.map(|key| GossipAction::RecordChanged { owner, key }));
        }
        self.membership.resize(self.member_list.len());
        actions
    }

    /// Announces to a few members that this node stops, so that no member has to detect it. Its
    /// records stay, because the roster decides who belongs to the cluster.
    pub fn leave(&mut self, now: Instant) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let effects = self.membership.leave(now);
        self.apply_effects(now, effects, &mut actions);
        actions
    }

    /// Takes a datagram from the network. One that no member has made costs at most a MAC check.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        from: SocketAddr,
        bytes: &[u8],
    ) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let is_member = self.addresses.contains_key(&from.ip());
        if !is_member && !self.limiter.admit(now, from.ip(), false) {
            self.counters.rate_limited += 1;
            return actions;
        }
        let senders = KnownSenders {
            local_node: self.local_node,
            member_list: &self.member_list,
            store: &self.store,
        };
        let opened = match self.opener.open(bytes, &senders) {
            Ok(opened) => opened,
            Err(error) => {
                self.handle_open_error(now, error, &mut actions);
                return actions;
            }
        };
        // Anybody can send from a member's address. If forged datagrams counted against that address's
        // limit, they would displace the member's own, and the member would be declared down.
        if is_member && !self.limiter.admit(now, from.ip(), true) {
            self.counters.rate_limited += 1;
            return actions;
        }
        let Ok(mut message) = membership::parse(&opened.payload) else {
            self.counters.malformed += 1;
            return actions;
        };
        self.counters.received += 1;
        // Records are applied first, because the message may refer to a start that one of them
        // announces.
        for record in std::mem::take(&mut message.records) {
            match SignedRecord::decode(record) {
                Ok(signed) => {
                    self.apply_record(now, signed, true, &mut actions);
                }
                Err(_) => self.counters.malformed += 1,
            }
        }
        let store = &self.store;
        let generation_of = |node| Some(store.node_record(node)?.0.generation);
        let effects = self
            .membership
            .receive(now, opened.sender, message, generation_of);
        self.apply_effects(now, effects, &mut actions);
        actions
    }

    fn handle_open_error(
        &mut self,
        now: Instant,
        error: OpenError,
        actions: &mut Vec<GossipAction>,
    ) {
        match error {
            OpenError::UnknownEpoch { sender, epoch } => {
                self.counters.unopened += 1;
                let newer = self
                    .opener
                    .newest_epoch()
                    .is_none_or(|newest| epoch > newest);
                if newer && self.epoch_hint_limit.try_acquire(now) {
                    actions.push(GossipAction::EpochHint {
                        epoch,
                        from: sender,
                    });
                }
            }
            OpenError::UnknownBootNonce { sender, boot } => {
                self.counters.unopened += 1;
                self.timers.await_node_record(now, sender, boot);
            }
            OpenError::Replayed { .. } => self.counters.replayed += 1,
            OpenError::Forged { .. } => self.counters.forged += 1,
            OpenError::Header(_) | OpenError::NotMember(_) => self.counters.unopened += 1,
        }
    }

    /// Applies a record. With `spread` it is also passed on if there is room.
    fn apply_record(
        &mut self,
        now: Instant,
        signed: SignedRecord,
        rebroadcast: bool,
        actions: &mut Vec<GossipAction>,
    ) -> RecordOutcome {
        let owner = signed.owner();
        let key = signed.record().content.key();
        if owner == self.local_node {
            return self.handle_own_record(now, &signed, actions);
        }
        let address = |store: &RecordStore| Some(store.node_record(owner)?.1.control.ip());
        let before = address(&self.store);
        let change = match self.store.apply(signed, &self.member_list) {
            Ok(change) => change,
            Err(RecordStoreError::AlreadyKnown | RecordStoreError::BelowFloor) => {
                return RecordOutcome::Ignored;
            }
            Err(RecordStoreError::NotMember(_)) if self.may_have_left(owner, now) => {
                return RecordOutcome::Ignored;
            }
            Err(RecordStoreError::NotMember(_)) => {
                self.counters.unverified_records += 1;
                return RecordOutcome::Ignored;
            }
            Err(RecordStoreError::Signature(_)) => {
                self.counters.unverified_records += 1;
                return RecordOutcome::Forged;
            }
            Err(RecordStoreError::Quota(_)) => {
                self.counters.over_quota += 1;
                return RecordOutcome::Ignored;
            }
        };
        let after = address(&self.store);
        if before != after {
            if let Some(before) = before {
                self.release_address(before);
            }
            if let Some(after) = after {
                *self.addresses.entry(after).or_default() += 1;
            }
        }
        if let (RecordKey::Node, Some((version, _))) = (key, self.store.node_record(owner)) {
            let effects = self.membership.add_member(now, owner, version.generation);
            self.apply_effects(now, effects, actions);
        }
        if rebroadcast
            && let Some(signed) = self.store.get_signed(owner, &key)
            && self.membership.broadcast(signed)
        {
            self.timers.schedule_gossip(now);
        }
        let keys = change.keys.into_iter();
        actions.extend(keys.map(|key| GossipAction::RecordChanged { owner, key }));
        RecordOutcome::New
    }

    /// Whether the node was a member until lately, also before this one has started.
    fn may_have_left(&self, node: NodeId, now: Instant) -> bool {
        self.departed.contains_key(&node) || now.since(self.started) < STARTUP_GRACE_PERIOD
    }

    fn release_address(&mut self, address: IpAddr) {
        if let Some(members) = self.addresses.get_mut(&address) {
            *members -= 1;
            if *members == 0 {
                self.addresses.remove(&address);
            }
        }
    }

    /// Seals the payloads of membership and passes its hints on.
    fn apply_effects(
        &mut self,
        now: Instant,
        effects: MembershipEffects,
        actions: &mut Vec<GossipAction>,
    ) {
        for (node, payload) in effects.sends {
            let to = self.store.node_record(node).map(|(_, node)| node.control);
            match (to, self.sealer.seal(&payload)) {
                (Some(to), Ok(bytes)) => {
                    self.counters.sent += 1;
                    actions.push(GossipAction::Send { to, bytes });
                }
                _ => self.counters.unsent += 1,
            }
        }
        for hint in effects.hints {
            let (node, up) = match hint {
                LivenessHint::Up(node) => (node, true),
                LivenessHint::Down(node) => (node, false),
            };
            let after = self.jittered(REJOIN_SYNC_DELAY);
            self.timers.node_changed(now, after, node, up);
            actions.push(GossipAction::MemberHint { node, up });
        }
    }

    /// The number of objects in memory that grow with what others send, for which the simulation
    /// checks a bound.
    pub fn tracked_objects(&self) -> usize {
        let Self {
            unsent,
            addresses,
            departed,
            ..
        } = self;
        self.store.len()
            + self.membership.tracked_objects()
            + unsent.len()
            + addresses.len()
            + departed.len()
    }
}

#[cfg(test)]
mod tests;
