//! The sans-I/O gossip state machine of one node.
//!
//! The inputs are received bytes and the current time, and the outputs are [`GossipAction`]s. The
//! caller must:
//!
//! - pass every datagram to [`Gossip::handle_datagram`] and perform the returned actions,
//! - call [`Gossip::handle_timeout`] at [`Gossip::next_timeout`],
//! - publish the node's records, and then call [`Gossip::finish_publishing`],
//! - run an anti-entropy exchange over mutual TLS for each [`GossipAction::RequestSync`],
//! - report when an epoch is staged, activated or retired, and when the member list changes.

mod catch_up;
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
use overlay_cluster::id::{ClusterId, EpochName, Generation, NodeId};
use overlay_primitives::{secret::Secret, time::Instant, token_bucket::TokenBucket};
use rand::{SeedableRng as _, rngs::StdRng};

use super::{
    envelope::{BootNonce, EnvelopeOpener, EnvelopeSealer, EpochId, OpenError, SenderLookup},
    limits::{DatagramLimiter, HINT_RATE},
    member_keys::MemberKeyLookup,
    membership::{self, GossipIdentity, GossipMembership, LivenessHint, MembershipEffects},
    record::{RecordKey, SignatureVerifier, SignedRecord},
    store::{RecordStore, RecordStoreError},
};

/// An action that the caller of [`Gossip`] must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipAction {
    /// Send a UDP datagram.
    Send { to: SocketAddr, bytes: Vec<u8> },
    /// A record was added, updated or deleted. Read its current value from [`Gossip::store`].
    RecordChanged { owner: NodeId, key: RecordKey },
    /// Another node has published an endpoint again with identical content. The version matters only
    /// if several endpoints of that node have the same address.
    EndpointRenewed { owner: NodeId, key: RecordKey },
    /// The failure detector considers a member up or down. This is only for display: it must not
    /// affect the data plane.
    MemberHint { node: NodeId, up: bool },
    /// Fetch newer epochs from a manager, because a datagram uses an epoch that this node does not
    /// have. Neither `epoch` nor the sender `from` is authenticated.
    EpochHint { epoch: EpochId, from: NodeId },
    /// Run an anti-entropy exchange with this member, starting with [`Gossip::start_sync`].
    RequestSync { peer: NodeId },
    /// Persist this value as the node's generation (its agent's start counter).
    ///
    /// A peer holds one of this node's records with a higher version than this agent has written,
    /// which means that the stored generation was lost. Gossip has already switched to the given
    /// generation.
    GenerationRaised { generation: Generation },
}

/// The identity of this node and the other inputs of [`Gossip::new`].
pub struct GossipSettings {
    pub cluster: ClusterId,
    pub key: SigningKey,
    /// The generation of this agent run. It must be higher than that of every earlier run.
    pub generation: Generation,
    /// A random nonce, which must be new for every start of the agent.
    pub boot: BootNonce,
    /// The seed for all of gossip's random choices.
    pub seed: [u8; 32],
    /// The managers. They serve as the first anti-entropy peers, before the addresses of other
    /// members are known.
    pub managers: Vec<NodeId>,
}

/// Average delay between a member coming back up and the anti-entropy exchange with that member.
const REJOIN_SYNC_DELAY: Duration = Duration::from_secs(2);

/// How long records of a removed member are expected to keep arriving from other nodes. During this
/// time they are dropped without being counted as unverified.
const DEPARTED_RETENTION: Duration = Duration::from_secs(600);
/// How long after startup the records of non-members are dropped without being counted as
/// unverified. They may belong to a node that left just before this node started.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// Maximum number of recently removed members that are tracked.
const MAX_DEPARTED: usize = 1024;

/// Counters of gossip datagrams and of rejected input, exported as metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GossipCounters {
    /// Datagrams sent to members.
    pub sent: u64,
    /// Authentic, well-formed datagrams received from members.
    pub received: u64,
    /// Datagrams that were dropped because they exceeded a rate limit.
    pub rate_limited: u64,
    /// Datagrams dropped before decryption because of an invalid header, or an unknown sender,
    /// epoch or boot nonce.
    pub unopened: u64,
    /// Datagrams that were duplicates or older than the replay window.
    pub replayed: u64,
    /// Datagrams with an invalid authentication tag.
    pub forged: u64,
    /// Payloads or records that failed to decode or validate.
    pub malformed: u64,
    /// Records that had an invalid signature, or whose owner is not a member.
    pub unverified_records: u64,
    /// Records rejected because their owner has reached its quota.
    pub over_quota: u64,
    /// Datagrams not sent because the key or the peer's address was unknown, or the datagram
    /// counter was exhausted.
    pub unsent: u64,
}

pub struct Gossip<R> {
    local_node: NodeId,
    cluster: ClusterId,
    key: SigningKey,
    generation: Generation,
    /// The counter part of the `RecordVersion` for this node's next record.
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
    /// Rate limiters for incoming anti-entropy requests, one per member.
    sync_request_limits: BTreeMap<NodeId, TokenBucket>,
    /// The control IP addresses from the members' signed node records, each with the number of
    /// members that use it.
    addresses: BTreeMap<IpAddr, u32>,
    started: Instant,
    /// Recently removed members and the time of their removal. Other nodes may still forward their
    /// records.
    departed: BTreeMap<NodeId, Instant>,
    /// The keys of this node's records that did not fit into the broadcast queue yet.
    unsent: BTreeSet<RecordKey>,
    timers: timers::GossipTimers,
    /// `None` once this node has fetched the records from before its start.
    catch_up: Option<catch_up::CatchUp>,
    counters: GossipCounters,
    rng: StdRng,
}

/// The result of applying a record received from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordOutcome {
    New,
    /// The record was not stored, for example because it was already known or its owner is not a
    /// member.
    Ignored,
    /// The record does not carry a valid signature of its owner.
    Forged,
}

/// Provides [`EnvelopeOpener`] with the valid senders and their boot nonces.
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
            catch_up: Some(catch_up::CatchUp::default()),
            counters: GossipCounters::default(),
            member_list,
            managers,
            rng,
        }
    }

    /// Replaces the store of a new node with one that already holds every member's records,
    /// including this node's. A simulation of thousands of nodes needs this, because it has neither
    /// the time nor the memory for a separate copy per node.
    pub fn preload(&mut self, now: Instant, store: RecordStore) {
        self.store = store;
        self.counter = self.store.newest_version(self.local_node).counter + 1;
        (self.catch_up, self.timers.synced) = (None, true);
        self.timers.idle_syncs = u32::MAX;
        self.timers.next_sync = now
            + self
                .timers
                .sync_interval()
                .mul_f64(rand::RngExt::random(&mut self.rng));
        let members: Vec<_> = self.member_list.members().collect();
        for node in members {
            self.track_node_record(now, node, RecordKey::Node, None);
        }
    }

    pub const fn id(&self) -> NodeId {
        self.local_node
    }

    /// Returns the store of all gossip records, including this node's own.
    pub const fn store(&self) -> &RecordStore {
        &self.store
    }

    pub const fn membership(&self) -> &GossipMembership {
        &self.membership
    }

    pub const fn counters(&self) -> GossipCounters {
        self.counters
    }

    /// Returns whether `address` appears in a member's signed node record.
    pub fn is_member_address(&self, address: IpAddr) -> bool {
        self.addresses.contains_key(&address)
    }

    /// Starts accepting datagrams that are encrypted under a staged or active epoch.
    pub fn accept_epoch(&mut self, epoch: EpochName, secret: &Secret) {
        self.opener.accept(epoch, secret);
    }

    /// Encrypts all further datagrams under `epoch`, and accepts incoming datagrams of that epoch.
    pub fn activate_epoch(&mut self, epoch: EpochName, secret: &Secret) {
        self.opener.accept(epoch, secret);
        self.sealer.activate(epoch, secret);
    }

    /// Stops using and accepting `epoch` when its grace period ends. Its secret and derived keys
    /// are zeroized.
    pub fn retire_epoch(&mut self, epoch: EpochName) {
        self.opener.retire(epoch.into());
        self.sealer.retire(epoch.into());
    }

    /// Replaces the member list, and drops the records and all other state of nodes that are not in
    /// the new list.
    pub fn set_member_list(&mut self, now: Instant, member_list: R) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let removed = self.member_list.missing_from(&member_list);
        self.departed
            .retain(|_, since| now.since(*since) < DEPARTED_RETENTION);
        for &node in &removed {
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
        for owner in removed {
            let keys = self.store.remove_owner(owner).into_iter();
            actions.extend(keys.map(|key| GossipAction::RecordChanged { owner, key }));
        }
        self.membership.resize(self.member_list.len());
        self.skip_catch_up_if_alone();
        actions
    }

    /// Notifies a few members that this node is shutting down, so that they need not wait for
    /// failure detection.
    ///
    /// The node's records stay valid, because only the member list determines who belongs to the
    /// cluster.
    pub fn leave(&mut self, now: Instant) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let effects = self.membership.leave(now);
        self.apply_effects(now, effects, &mut actions);
        actions
    }

    /// Requests the list of live members from `manager`, if this node considers any member down. A member
    /// without a path to this node cannot announce its own return.
    pub fn request_live_members(&mut self, now: Instant, manager: NodeId) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        if !self.timers.down.is_empty() {
            let effects = self.membership.request_live_members(now, manager);
            self.apply_effects(now, effects, &mut actions);
        }
        actions
    }

    /// See [`GossipMembership::rely_on_heartbeats`].
    pub const fn rely_on_heartbeats(&mut self, is_enabled: bool) {
        self.membership.rely_on_heartbeats(is_enabled);
    }

    /// See [`GossipMembership::handle_heartbeat`].
    pub fn handle_heartbeat(&mut self, now: Instant, node: NodeId) {
        self.membership.handle_heartbeat(now, node);
    }

    /// Processes a received datagram. A datagram that does not come from a member costs at most one
    /// check of the authentication tag.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        from: SocketAddr,
        bytes: &[u8],
    ) -> Vec<GossipAction> {
        let mut actions = Vec::new();
        let is_member = self.is_member_address(from.ip());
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
        // Count the datagram against the rate limit of a member's address only after
        // authentication, because source addresses can be spoofed. Otherwise forged datagrams could
        // use up the member's rate limit, and the member would be declared down.
        if is_member && !self.limiter.admit(now, from.ip(), true) {
            self.counters.rate_limited += 1;
            return actions;
        }
        let Ok(mut message) = membership::parse(&opened.payload) else {
            self.counters.malformed += 1;
            return actions;
        };
        self.counters.received += 1;
        // Apply the records first. The SWIM message may refer to a new generation of a node that
        // one of these records announces.
        for record in std::mem::take(&mut message.records) {
            match SignedRecord::decode(record) {
                Ok(signed) => {
                    let verifier = &mut SignatureVerifier::default();
                    self.apply_record(now, &signed, true, verifier, &mut actions);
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

    /// Applies a record received from another node. If `rebroadcast` is set and the record is new,
    /// it is also queued for forwarding.
    fn apply_record(
        &mut self,
        now: Instant,
        signed: &SignedRecord,
        rebroadcast: bool,
        verifier: &mut SignatureVerifier,
        actions: &mut Vec<GossipAction>,
    ) -> RecordOutcome {
        let record = signed.record();
        let (owner, key) = (record.owner, record.content.key());
        if owner == self.local_node {
            return self.handle_own_record(now, signed, &record, key, actions);
        }
        // A floor record can drop the node record.
        let may_move = matches!(key, RecordKey::Node | RecordKey::Floor);
        let before = may_move.then(|| self.store.node_record(owner)).flatten();
        let before = before.map(|(_, record)| record.control.ip());
        let members = &self.member_list;
        let change = match self.store.apply_decoded(signed, record, members, verifier) {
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
        if may_move && let Some(effects) = self.track_node_record(now, owner, key, before) {
            self.apply_effects(now, effects, actions);
        }
        if rebroadcast && let Some(signed) = self.store.get_signed(owner, &key) {
            self.membership.broadcast(&signed);
            self.timers.schedule_gossip(now);
        }
        if change.is_renewal && matches!(key, RecordKey::Endpoint { .. }) {
            actions.push(GossipAction::EndpointRenewed { owner, key });
        }
        let keys = change.keys.into_iter();
        actions.extend(keys.map(|key| GossipAction::RecordChanged { owner, key }));
        RecordOutcome::New
    }

    /// Updates the members' addresses after the record `changed` of `owner` was stored. `before` is
    /// the owner's previous address. A node record also adds its owner to the membership protocol.
    fn track_node_record(
        &mut self,
        now: Instant,
        owner: NodeId,
        changed: RecordKey,
        before: Option<IpAddr>,
    ) -> Option<MembershipEffects> {
        if let Some(before) = before {
            self.release_address(before);
        }
        let (version, record) = self.store.node_record(owner)?;
        *self.addresses.entry(record.control.ip()).or_default() += 1;
        (changed == RecordKey::Node)
            .then(|| self.membership.add_member(now, owner, version.generation))
    }

    /// Returns whether `node` may have been a member until recently. This is true of every node
    /// shortly after startup, because removals before the start are unknown.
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

    /// Encrypts the SWIM layer's outgoing payloads, and converts them and its liveness hints into
    /// actions.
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

    /// Returns the number of in-memory objects whose count depends on input from other nodes. The
    /// simulation checks that this number stays bounded.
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
