//! The sans-I/O key rotation state machine of one node, which turns its inputs into
//! [`RotationAction`]s.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_cluster::{
    id::{ClusterId, EpochName, Generation, NodeId},
    key::{
        digest::{LagReason, RotationDigest},
        schedule::{EphemeralKey, EphemeralRecord, EpochSecrets, SecretsMismatchError},
    },
};
use overlay_ebpf::abi::{Epoch, PeerIndex};
use overlay_primitives::{shared_map::SharedMap, time::Instant};
use rand::CryptoRng;

use super::{
    acknowledgement::Acknowledgement,
    alarm::Alarm,
    alarms::Alarms,
    epochs::{EpochKeyMaterial, LiveEpoch, LiveEpochs},
    log_view::{EpochRole, LogView, RotationMember},
    peer::{PeerContext, PeerRotation},
    progress::Progress,
    sa::{AdoptedSa, KernelEvent, PeerSas, SlotKey, Transmit},
    settings::RotationSettings,
    usage::SaUsage,
};

/// The identifiers of the local node that the key rotation uses in messages and key derivation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RotationIdentity {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub index: PeerIndex,
    /// The generation of this agent run. It must be higher than that of every earlier run.
    pub generation: Generation,
}

/// An action that the caller of [`Rotation`] must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RotationAction {
    /// Report an alarm to the operator.
    Alarm(Alarm),
    /// Request this epoch's secrets from the managers until one responds, and pass the secrets to
    /// [`Rotation::handle_secrets`].
    PullSecrets(EpochName),
    /// Sign this record and publish it through gossip.
    Publish(EphemeralRecord),
    /// Replace the peer's SAs in the kernel with `sas`, and report the result for each slot to
    /// [`Rotation::handle_kernel_event`].
    ///
    /// Each key is emitted only once. The caller must keep the key until the kernel has installed
    /// or rejected it, and must then drop it.
    Apply { peer: PeerIndex, sas: PeerSas },
    /// Send this acknowledgement to the peer over an authenticated channel. It may be lost, because
    /// the state machine retransmits it.
    Send {
        peer: PeerIndex,
        message: Acknowledgement,
    },
    /// Send this progress report to the managers.
    Digest(RotationDigest),
}

/// The reason why the key rotation rejected an input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RotationError {
    /// The secrets do not match the hash in the epoch's name.
    #[error(transparent)]
    WrongSecrets(#[from] SecretsMismatchError),
    /// The sender shares no encrypted network with this node, or is not a member.
    #[error("node {0} shares no encrypted network with this node, or was removed")]
    UnknownPeer(NodeId),
    /// The cluster, sender or recipient in the message does not match the authenticated sender and
    /// this node.
    #[error(
        "a message signed by {signer} refers to a different node or cluster: node {signer} is \
         compromised or faulty"
    )]
    Misdirected { signer: NodeId },
}

/// The key rotation state machine of one node. After each input, the caller must drain
/// [`Self::next_action`].
#[derive(Debug)]
pub struct Rotation {
    settings: RotationSettings,
    identity: RotationIdentity,
    epochs: LiveEpochs,
    revision: Option<u64>,
    /// The newest epoch that this node has seen.
    newest: Option<EpochName>,
    /// Whether the rotation is halted until the agent restarts. This happens if the node was
    /// removed, or if its generation has been used before.
    stopped: bool,
    /// The peers in the latest view.
    members: SharedMap<PeerIndex, RotationMember>,
    nodes: BTreeMap<NodeId, PeerIndex>,
    /// The values are boxed, because nearly half of the entries in a B-tree node are unused.
    peers: BTreeMap<PeerIndex, Box<PeerRotation>>,
    progress: Progress,
    counter: u64,
    alarms: Alarms,
    pending_pulls: BTreeSet<EpochName>,
    pending_publishes: BTreeSet<EpochName>,
    /// The peers that may have SA changes to apply or a message to send.
    dirty_peers: BTreeSet<PeerIndex>,
    deadlines: BTreeSet<(Instant, PeerIndex)>,
    exhausted: Option<Epoch>,
    digest: DigestSchedule,
    now: Instant,
}

#[derive(Debug, Default)]
struct DigestSchedule {
    sequence: u64,
    last_checked: Option<Instant>,
    last_sent: Option<RotationDigest>,
    dirty: bool,
}

impl Rotation {
    pub fn new(settings: RotationSettings, identity: RotationIdentity, now: Instant) -> Self {
        Self {
            settings,
            identity,
            epochs: LiveEpochs::default(),
            revision: None,
            newest: None,
            stopped: false,
            members: SharedMap::new(),
            nodes: BTreeMap::new(),
            peers: BTreeMap::new(),
            progress: Progress::default(),
            counter: 0,
            alarms: Alarms::default(),
            pending_pulls: BTreeSet::new(),
            pending_publishes: BTreeSet::new(),
            dirty_peers: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            exhausted: None,
            digest: DigestSchedule::default(),
            now,
        }
    }

    /// Restores the newest epoch that a previous agent run had seen, so that epochs of an older
    /// incarnation are still rejected after a restart.
    pub fn restore_newest_epoch(&mut self, newest: EpochName) {
        self.newest = self.newest.max(Some(newest));
    }

    /// Adopts the SAs that a previous agent run installed for `peer`. `transmit` is the key slot
    /// selected in the peer's BPF map entry.
    ///
    /// This must be called before the first [`Self::handle_log_view`].
    pub fn adopt(&mut self, peer: PeerIndex, sas: &[AdoptedSa], transmit: Option<Transmit>) {
        let ours = self.identity.generation;
        if let Some(known) = sas
            .iter()
            .map(AdoptedSa::local_generation)
            .max()
            .filter(|known| *known >= ours)
        {
            self.alarms.raise(Alarm::GenerationBehind { ours, known });
            self.stopped = true;
        }
        self.update_peer(peer, 0, |peer, ctx| peer.adopt(sas, transmit, ctx));
    }

    /// Applies a new view of the cluster state. A view that is not newer than the previous one is
    /// ignored.
    pub fn handle_log_view(&mut self, view: &LogView, now: Instant, rng: &mut impl CryptoRng) {
        self.now = self.now.max(now);
        if self.stopped || self.revision.is_some_and(|known| view.revision <= known) {
            return;
        }
        let is_first = self.revision.replace(view.revision).is_none();
        if !view.is_member {
            self.handle_eviction();
            return;
        }
        let epochs_changed = self.sync_epochs(view);
        if is_first {
            self.drop_unlisted_peers(view);
        }
        self.sync_peers(view, rng);
        self.digest.dirty = true;
        if epochs_changed {
            self.update_all_peers(|peer, ctx| peer.epochs_changed(ctx));
        }
    }

    /// Drops all secrets and SAs after this node was removed from the cluster.
    fn handle_eviction(&mut self) {
        self.stopped = true;
        self.alarms.raise(Alarm::Evicted);
        self.epochs.live.clear();
        self.members.clear();
        self.nodes.clear();
        self.pending_pulls.clear();
        self.pending_publishes.clear();
        self.update_all_peers(|peer, ctx| peer.leave(ctx));
    }

    fn sync_epochs(&mut self, view: &LogView) -> bool {
        if view.epochs.len() > LogView::MAX_EPOCHS {
            self.alarms.raise(Alarm::TooManyEpochs(view.epochs.len()));
            return false;
        }
        let newest = view.epochs.keys().next_back().copied();
        if let (Some(offered), Some(seen)) = (newest, self.newest)
            && offered.incarnation < seen.incarnation
        {
            let seen = seen.incarnation;
            self.alarms.raise(Alarm::OldIncarnation { offered, seen });
            return false;
        }
        self.newest = self.newest.max(newest);
        for name in view.epochs.keys() {
            let conflicting = self.epochs.live.keys().find(|live| {
                (live.incarnation, live.number) == (name.incarnation, name.number) && *live != name
            });
            if let Some(kept) = conflicting.copied() {
                self.alarms.raise(Alarm::ConflictingSecrets {
                    kept,
                    refused: *name,
                });
                return false;
            }
        }
        let before: Vec<_> = self.roles().collect();
        self.epochs.is_synced = true;
        self.epochs
            .live
            .retain(|name, _| view.epochs.contains_key(name));
        for (name, role) in &view.epochs {
            let epoch = self.epochs.live.entry(*name).or_insert(LiveEpoch {
                role: *role,
                material: None,
            });
            epoch.role = *role;
            if *role == EpochRole::Retiring {
                epoch.material = None;
            }
        }
        let needs_secrets = |name: &EpochName, epoch: &LiveEpoch| {
            (epoch.role != EpochRole::Retiring && epoch.material.is_none()).then_some(*name)
        };
        self.pending_pulls = self
            .epochs
            .live
            .iter()
            .filter_map(|(name, epoch)| needs_secrets(name, epoch))
            .collect();
        self.pending_publishes
            .retain(|name| self.epochs.live.contains_key(name));
        let live = |epoch: &Epoch| {
            self.epochs
                .live
                .keys()
                .any(|name| name.number == epoch.get())
        };
        self.exhausted = self.exhausted.filter(live);
        !before.into_iter().eq(self.roles())
    }

    fn roles(&self) -> impl Iterator<Item = (EpochName, EpochRole)> {
        self.epochs
            .live
            .iter()
            .map(|(name, epoch)| (*name, epoch.role))
    }

    /// Releases the adopted SAs of the peers that the first view does not list.
    fn drop_unlisted_peers(&mut self, view: &LogView) {
        let adopted = self.peers.keys().copied();
        let unlisted = adopted.filter(|index| !view.peers.contains_key(index));
        for peer in unlisted.collect::<Vec<_>>() {
            self.update_peer(peer, 0, |peer, ctx| peer.leave(ctx));
        }
    }

    fn sync_peers(&mut self, view: &LogView, rng: &mut impl CryptoRng) {
        let before = std::mem::replace(&mut self.members, view.peers.clone());
        for change in before.diff(&view.peers) {
            if let Some(member) = change.old {
                self.nodes.remove(&member.node);
                self.update_peer(*change.key, 0, |peer, ctx| peer.leave(ctx));
            }
        }
        for change in before.diff(&view.peers) {
            if let Some(member) = change.new {
                self.nodes.insert(member.node, *change.key);
                let first_slot = rng.next_u32().to_le_bytes()[0];
                self.update_peer(*change.key, first_slot, |peer, ctx| {
                    peer.join(member.node, ctx);
                });
            }
        }
    }

    /// Accepts the epoch secrets that another node returned, and generates this node's ephemeral key
    /// for the epoch. The secrets are dropped if they are not needed.
    pub fn handle_secrets(
        &mut self,
        name: EpochName,
        secrets: EpochSecrets,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), RotationError> {
        self.now = self.now.max(now);
        secrets.check(name)?;
        let Some(epoch) = self.epochs.live.get_mut(&name) else {
            return Ok(());
        };
        if epoch.material.is_some() || epoch.role == EpochRole::Retiring || self.stopped {
            return Ok(());
        }
        epoch.material = Some(EpochKeyMaterial {
            secrets,
            ephemeral: EphemeralKey::random(rng),
            last_used_staging: BTreeMap::new(),
        });
        self.pending_pulls.remove(&name);
        self.pending_publishes.insert(name);
        self.digest.dirty = true;
        self.update_all_peers(|peer, ctx| peer.epochs_changed(ctx));
        Ok(())
    }

    /// Iterates over the epochs that are not retiring, oldest first. Each comes with its secrets if
    /// this node has them.
    pub fn secrets(&self) -> impl Iterator<Item = (EpochName, Option<&EpochSecrets>)> {
        let live = self.epochs.live.iter();
        live.filter(|(_, epoch)| epoch.role != EpochRole::Retiring)
            .map(|(name, epoch)| (*name, epoch.material.as_ref().map(|it| &it.secrets)))
    }

    /// Processes an ephemeral key record from gossip. The caller must have verified that `signer`
    /// signed it.
    pub fn handle_record(
        &mut self,
        signer: NodeId,
        record: &EphemeralRecord,
        now: Instant,
    ) -> Result<(), RotationError> {
        self.now = self.now.max(now);
        if signer == self.identity.node {
            self.check_own_record(record);
            return Ok(());
        }
        let peer = self.peer_index(signer)?;
        self.update_peer(peer, 0, |peer, ctx| peer.handle_record(record, ctx));
        Ok(())
    }

    /// Checks a gossip record that carries this node's own signature.
    ///
    /// Raises an alarm if neither this agent run nor an earlier one can have written the record.
    /// The node must then have been cloned or have lost its stored generation.
    fn check_own_record(&mut self, record: &EphemeralRecord) {
        let RotationIdentity { generation, .. } = self.identity;
        if record.generation > generation {
            self.alarms.raise(Alarm::GenerationBehind {
                ours: generation,
                known: record.generation,
            });
        }
        let material = self
            .epochs
            .live
            .get(&record.epoch)
            .and_then(|epoch| epoch.material.as_ref());
        if record.generation == generation
            && material.is_some_and(|material| material.ephemeral.public() != record.public)
        {
            self.alarms.raise(Alarm::Cloned { generation });
        }
    }

    /// Processes an acknowledgement from a peer. The caller must have authenticated `signer` as its
    /// sender.
    pub fn handle_acknowledgement(
        &mut self,
        signer: NodeId,
        message: &Acknowledgement,
        now: Instant,
    ) -> Result<(), RotationError> {
        self.now = self.now.max(now);
        let peer = self.peer_index(signer)?;
        let RotationIdentity { cluster, node, .. } = self.identity;
        let named = (message.cluster, message.from, message.to, message.index);
        if named != (cluster, signer, node, peer) {
            return Err(RotationError::Misdirected { signer });
        }
        self.update_peer(peer, 0, |peer, ctx| peer.receive(message, ctx));
        Ok(())
    }

    /// Ends the retransmission backoff for `node`, because the path to that node works again.
    pub fn handle_recovered_path(&mut self, node: NodeId, now: Instant) {
        self.now = self.now.max(now);
        if let Some(peer) = self.nodes.get(&node).copied() {
            self.update_peer(peer, 0, |peer, ctx| peer.resend_now(ctx));
        }
    }

    fn peer_index(&self, node: NodeId) -> Result<PeerIndex, RotationError> {
        self.nodes
            .get(&node)
            .copied()
            .ok_or(RotationError::UnknownPeer(node))
    }

    /// Processes a report from the data plane that a key slot's SAs were installed, failed to
    /// install, were removed or were lost.
    pub fn handle_kernel_event(
        &mut self,
        peer: PeerIndex,
        slot: SlotKey,
        event: KernelEvent,
        now: Instant,
    ) {
        self.now = self.now.max(now);
        if self.peers.contains_key(&peer) {
            self.update_peer(peer, 0, |peer, ctx| {
                peer.handle_kernel_event(slot, event, ctx)
            });
        }
    }

    /// Lowers [`RotationSettings::byte_limit`] to half of `hard_limit`, the number of bytes after
    /// which the kernel expires a new SA. It never rises, because installed SAs keep their limit.
    pub fn lower_byte_limit(&mut self, hard_limit: u64) {
        self.settings.byte_limit = self.settings.byte_limit.min(hard_limit / 2);
    }

    /// Sets [`RotationSettings::max_age`] to the age at which the kernel expires a new SA. This must
    /// be called before any SA is adopted or created.
    pub const fn set_max_age(&mut self, max_age: Duration) {
        self.settings.max_age = max_age;
    }

    /// Processes the kernel's counters for a key slot. The pair replaces SAs that have reached a
    /// soft limit or have regressed. At the byte limit, the next digest also requests a new epoch.
    pub fn handle_usage(&mut self, peer: PeerIndex, slot: SlotKey, usage: SaUsage, now: Instant) {
        self.now = self.now.max(now);
        if !self.peers.contains_key(&peer) {
            return;
        }
        let is_over_byte_limit = usage.bytes >= self.settings.byte_limit;
        if is_over_byte_limit || usage.sequence >= self.settings.sequence_limit {
            self.update_peer(peer, 0, |peer, _| peer.request_replacement(slot));
        } else if usage.has_regressed {
            self.update_peer(peer, 0, |peer, ctx| peer.suspect_regression(slot, ctx));
        }
        let state = self
            .peers
            .get(&peer)
            .and_then(|peer| peer.slots.get(slot))
            .filter(|_| is_over_byte_limit);
        if let Some(state) = state
            && self.exhausted.is_none_or(|epoch| epoch < state.epoch)
            && self.epochs.role(state.epoch, state.name) != Some(EpochRole::Retiring)
        {
            self.exhausted = Some(state.epoch);
            self.digest.dirty = true;
        }
    }

    /// Sets whether traffic from `peer` gets [`RotationSettings::MAX_LANES`]. The pair replaces its
    /// SAs for that direction without packet loss.
    pub fn set_busy(&mut self, peer: PeerIndex, is_busy: bool, now: Instant) {
        self.now = self.now.max(now);
        let known = self.peers.get(&peer);
        if known.is_some_and(|it| it.is_listed() && it.is_busy != is_busy) {
            self.update_peer(peer, 0, |peer, _| peer.set_busy(is_busy));
        }
    }

    pub const fn generation(&self) -> Generation {
        self.identity.generation
    }

    /// Stops using all outbound SAs immediately.
    pub fn release_outbound_sas(&mut self, now: Instant) {
        self.now = self.now.max(now);
        self.update_all_peers(|peer, _| peer.release_outbound());
    }

    /// Continues in a higher generation with new ephemeral keys. Every pair then replaces its SAs
    /// without packet loss, as after a restart of the agent.
    pub fn renew(&mut self, generation: Generation, now: Instant, rng: &mut impl CryptoRng) {
        self.now = self.now.max(now);
        if self.stopped {
            return;
        }
        self.identity.generation = generation;
        self.alarms.clear_generation_alarms();
        for (name, epoch) in &mut self.epochs.live {
            if let Some(material) = &mut epoch.material {
                material.ephemeral = EphemeralKey::random(rng);
                self.pending_publishes.insert(*name);
            }
        }
        self.update_all_peers(|peer, ctx| peer.handle_new_local_keys(ctx));
    }

    /// Runs all timers that are due at `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = self.now.max(now);
        let due: Vec<_> = self
            .deadlines
            .iter()
            .take_while(|(at, _)| *at <= self.now)
            .map(|(_, peer)| *peer)
            .collect();
        for peer in due {
            self.update_peer(peer, 0, |_, _| {});
        }
    }

    /// Returns the time by which [`Self::handle_timeout`] must be called, if any timer is running.
    pub fn deadline(&self) -> Option<Instant> {
        let peers = self.deadlines.first().map(|(at, _)| *at);
        let digest = self.next_digest_at();
        [peers, digest].into_iter().flatten().min()
    }

    /// Removes and returns the next pending action.
    pub fn next_action(&mut self) -> Option<RotationAction> {
        if let Some(alarm) = self.alarms.pop_unreported() {
            return Some(RotationAction::Alarm(alarm));
        }
        if let Some(name) = self.pending_pulls.pop_first() {
            return Some(RotationAction::PullSecrets(name));
        }
        while let Some(name) = self.pending_publishes.pop_first() {
            if let Some(record) = self.local_record(name) {
                return Some(RotationAction::Publish(record));
            }
        }
        while let Some(index) = self.dirty_peers.first().copied() {
            let now = self.now;
            if let Some(sas) = self.peers.get_mut(&index).and_then(|peer| peer.take_sas()) {
                return Some(RotationAction::Apply { peer: index, sas });
            }
            let mut message = None;
            self.with_peer_context(index, |peer, ctx| {
                if peer.deadline().is_some_and(|at| at <= now) {
                    message = peer.next_message(ctx);
                }
            });
            if let Some(message) = message {
                return Some(RotationAction::Send {
                    peer: index,
                    message,
                });
            }
            self.dirty_peers.remove(&index);
        }
        self.next_digest().map(RotationAction::Digest)
    }

    fn local_record(&self, epoch: EpochName) -> Option<EphemeralRecord> {
        let material = self.epochs.live.get(&epoch)?.material.as_ref()?;
        Some(EphemeralRecord {
            epoch,
            generation: self.identity.generation,
            public: material.ephemeral.public(),
            lanes: self.settings.lanes,
        })
    }

    /// Returns the ephemeral key records that this node should currently have published in gossip.
    pub fn records(&self) -> impl Iterator<Item = EphemeralRecord> {
        self.epochs
            .live
            .keys()
            .filter_map(|name| self.local_record(*name))
    }

    /// Iterates over the alarms that are currently raised.
    pub fn alarms(&self) -> impl Iterator<Item = &Alarm> {
        self.alarms.open()
    }

    /// Returns the outbound SAs that carry traffic to `peer`, or `None` if no usable SAs exist.
    pub fn transmit(&self, peer: PeerIndex) -> Option<Transmit> {
        self.peers.get(&peer)?.transmit()
    }

    /// Returns whether traffic with `peer` depends on SAs whose epoch retired more than
    /// [`RotationSettings::overdue_after`] ago.
    pub fn is_overdue(&self, peer: PeerIndex) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.is_overdue())
    }

    /// Iterates over the current peers.
    ///
    /// Each item has the peer's index, the key slot used for transmitting and the time of its
    /// selection, and the reason why the peer is not ready in the newest epoch.
    pub fn peers(
        &self,
    ) -> impl Iterator<Item = (PeerIndex, Option<(Transmit, Instant)>, Option<LagReason>)> {
        let target = self.epochs.target();
        self.peers
            .values()
            .filter(|peer| peer.is_listed())
            .map(move |peer| {
                let lag = target.and_then(|name| peer.lag(name, self.identity.generation));
                let sends = peer.transmit().zip(peer.transmit_since());
                (peer.index, sends, lag)
            })
    }

    fn next_digest_at(&self) -> Option<Instant> {
        self.epochs.target().filter(|_| !self.stopped)?;
        let changing = self.epochs.live.len() > 1;
        let interval = self.settings.digest_interval;
        match self.digest.last_checked {
            None => Some(self.now),
            Some(last) if self.digest.dirty => Some(last + interval),
            Some(last) if changing => Some(last + interval * 10),
            Some(_) => None,
        }
    }

    fn next_digest(&mut self) -> Option<RotationDigest> {
        if self.next_digest_at()? > self.now {
            return None;
        }
        let repeated = self
            .digest
            .last_checked
            .is_none_or(|last| last + self.settings.digest_interval * 10 <= self.now);
        self.digest.last_checked = Some(self.now);
        self.digest.dirty = false;
        let digest = self.build_digest()?;
        if !repeated && self.digest.last_sent.as_ref() == Some(&digest) {
            return None;
        }
        self.digest.last_sent = Some(digest.clone());
        self.digest.sequence += 1;
        Some(RotationDigest {
            sequence: self.digest.sequence,
            ..digest
        })
    }

    fn build_digest(&self) -> Option<RotationDigest> {
        let epoch = self.epochs.target()?;
        Some(RotationDigest {
            generation: self.identity.generation,
            sequence: 0,
            epoch,
            has_secrets: self.local_record(epoch).is_some(),
            peers: self.progress.peers(),
            ready: self.progress.ready(),
            laggards: self.progress.laggards(),
            oldest: self.progress.oldest_epoch(),
            exhausted: self.exhausted,
        })
    }

    fn update_all_peers(&mut self, input: impl Fn(&mut PeerRotation, &mut PeerContext<'_>)) {
        for peer in Vec::from_iter(self.peers.keys().copied()) {
            self.update_peer(peer, 0, &input);
        }
    }

    /// Applies `input` to a peer's state and then reconciles the peer's SAs. Creates the state if
    /// the peer is new.
    fn update_peer(
        &mut self,
        index: PeerIndex,
        first_slot: u8,
        input: impl FnOnce(&mut PeerRotation, &mut PeerContext<'_>),
    ) {
        self.peers
            .entry(index)
            .or_insert_with(|| Box::new(PeerRotation::new(index, first_slot)));
        self.with_peer_context(index, |peer, ctx| {
            input(peer, ctx);
            peer.reconcile(ctx);
        });
        self.dirty_peers.insert(index);
        self.digest.dirty = true;
    }

    /// Calls `work` with a peer's state and the shared context. Afterwards, updates the peer's
    /// timer and the progress, and drops a removed peer that has no SAs left.
    fn with_peer_context(
        &mut self,
        index: PeerIndex,
        work: impl FnOnce(&mut PeerRotation, &mut PeerContext<'_>),
    ) {
        let inbound_lanes = self.settings.inbound_lanes(self.peers.len());
        let Some(peer) = self.peers.get_mut(&index).map(Box::as_mut) else {
            return;
        };
        if let Some(at) = peer.deadline() {
            self.deadlines.remove(&(at, index));
        }
        self.progress.remove(peer);
        let RotationIdentity {
            cluster,
            node,
            index: own,
            generation,
        } = self.identity;
        let mut context = PeerContext {
            settings: &self.settings,
            inbound_lanes,
            cluster,
            node,
            index: own,
            generation,
            epochs: &mut self.epochs,
            counter: &mut self.counter,
            alarms: &mut self.alarms,
            now: self.now,
        };
        work(peer, &mut context);
        let target = self.epochs.target();
        let lag = target.and_then(|name| peer.lag(name, generation));
        self.progress.add(peer, lag);
        if peer.removed && peer.slots.is_empty() && !peer.has_sa_changes() {
            self.peers.remove(&index);
        } else if let Some(at) = peer.deadline() {
            self.deadlines.insert((at, index));
        }
    }
}

#[cfg(test)]
mod tests;
