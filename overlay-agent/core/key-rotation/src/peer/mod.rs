//! The key rotation state for one peer: the peer's reported keys, and the SAs in both directions.

mod message;
mod reconcile;
mod replace;
mod retire;

use std::{collections::BTreeSet, time::Duration};

use overlay_cluster::{
    id::{ClusterId, EpochName, Generation, NodeId},
    key::{
        digest::LagReason,
        schedule::{EphemeralRecord, PairSecret, PublicKey},
    },
};
use overlay_ebpf::abi::{Epoch, Lane, PeerIndex, Slot};
use overlay_primitives::time::Instant;

use super::{
    acknowledgement::{MessageId, StagedSas},
    alarm::Alarm,
    alarms::Alarms,
    epochs::LiveEpochs,
    log_view::EpochRole,
    sa::{AdoptedSa, Direction, KernelEvent, Keying, PeerSas, Sa, SlotKey, Transmit},
    settings::RotationSettings,
    slots::{SlotProgress, SlotState, Slots},
};

/// The node-wide state of [`Rotation`](super::Rotation) that the per-peer logic needs.
pub(crate) struct PeerContext<'a> {
    pub settings: &'a RotationSettings,
    pub inbound_lanes: u8,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub index: PeerIndex,
    pub generation: Generation,
    pub epochs: &'a mut LiveEpochs,
    /// The source of session numbers, message sequence numbers and the creation order of key slots.
    /// All peers share this counter, so that a peer that is removed and re-added never sees a
    /// number twice.
    pub counter: &'a mut u64,
    pub alarms: &'a mut Alarms,
    pub now: Instant,
}

impl PeerContext<'_> {
    fn next_sequence(&mut self) -> u64 {
        *self.counter += 1;
        *self.counter
    }
}

/// The state that the peer has reported for one epoch in its current generation.
#[derive(Debug)]
struct PeerEpoch {
    epoch: EpochName,
    public: PublicKey,
    lanes: u8,
    /// The secret shared with the peer. It is derived on first use, and dropped together with this
    /// node's key material for the epoch.
    secret: Option<PairSecret>,
    /// Whether the peer's public key is a point of small order, and therefore unusable.
    has_invalid_key: bool,
    /// The inbound SAs that the peer has installed for traffic from this node.
    offer: Option<StagedSas>,
    /// The session number of the latest SAs that this node offered and the peer rejected, or 0 if
    /// there are none.
    rejected_by_peer: u64,
    /// The session number of the latest SAs that the peer offered and this node rejected.
    rejected_locally: Option<u64>,
}

/// Exponential backoff for retrying failed SA installations.
#[derive(Debug, Default)]
struct RetryBackoff {
    failures: u32,
    at: Option<Instant>,
}

impl RetryBackoff {
    /// Records a failure and schedules the next attempt.
    ///
    /// The retry time is rounded up to a multiple of the delay. A kernel that rejects one peer's
    /// SAs usually rejects those of other peers too, and the rounding batches all retries into one
    /// data plane update.
    fn record_failure(&mut self, settings: &RotationSettings, now: Instant) {
        let wait = settings.retry * 2u32.saturating_pow(self.failures.min(16));
        let wait = wait.min(settings.retry_max);
        self.failures += 1;
        self.at = Some((now + wait).round_up_to(wait));
    }

    fn is_due(&self, now: Instant) -> bool {
        self.at.is_none_or(|at| at <= now)
    }
}

/// Limits how many key slots can be created for one peer per [`RotationSettings::retry`] period,
/// which bounds the kernel work that a peer can cause. A well-behaved peer needs one slot per
/// direction and epoch.
#[derive(Debug, Default)]
struct SlotBudget {
    window_start: Option<Instant>,
    spent: u32,
}

impl SlotBudget {
    const MAX_SLOTS: u32 = 8;

    /// Counts one new key slot against the budget. If the budget is exhausted, returns the time at
    /// which the budget is refilled.
    fn spend(&mut self, settings: &RotationSettings, now: Instant) -> Result<(), Instant> {
        let over = |since: Instant| now.since(since) >= settings.retry;
        if self.window_start.is_none_or(over) {
            (self.window_start, self.spent) = (Some(now), 0);
        }
        if self.spent == Self::MAX_SLOTS {
            return Err(self
                .window_start
                .map_or(now, |since| since + settings.retry));
        }
        self.spent += 1;
        Ok(())
    }
}

/// The transmission and retransmission state of the acknowledgements to one peer.
#[derive(Debug, Default)]
struct Outbox {
    /// The sequence number of the latest message that carried a state change.
    sequence: u64,
    /// Whether the peer has confirmed the message with the number `sequence`.
    confirmed: bool,
    /// Whether the state has changed since the last message was built.
    dirty: bool,
    /// The time at which the next message is due, or `None` if no message is scheduled.
    send_at: Option<Instant>,
    /// The delay before the next message is retransmitted. It doubles with each retransmission.
    resend_delay: Duration,
}

impl Outbox {
    fn schedule(&mut self, at: Instant) {
        self.send_at = Some(self.send_at.map_or(at, |set| set.min(at)));
    }
}

/// This node's key rotation state for one peer.
#[derive(Debug)]
pub(crate) struct PeerRotation {
    pub index: PeerIndex,
    /// The peer's node id. `None` for a peer known only from SAs that a previous agent left in the
    /// kernel, until the cluster state provides the id.
    pub node: Option<NodeId>,
    /// Whether the peer has been dropped from the cluster state's peer list. The entry is deleted
    /// once all its SAs have been removed.
    pub removed: bool,
    /// Whether traffic from the peer gets all SA lanes.
    pub is_busy: bool,
    generation: Option<Generation>,
    /// The id of the newest acknowledgement received from the peer.
    seen: Option<MessageId>,
    peer_epochs: Vec<PeerEpoch>,
    peer_outbound_slots: Vec<Slot>,
    /// Whether the peer's newest acknowledgement refers to this node's current generation. Neither
    /// side accepts SAs that were staged for an earlier generation.
    peer_knows_generation: bool,
    peer_transmit: Option<(Slot, Epoch)>,
    pub slots: Slots,
    last_inbound: Slot,
    transmit: Option<Slot>,
    budget: SlotBudget,
    inbound_retry: RetryBackoff,
    outbound_retry: RetryBackoff,
    outbox: Outbox,
    /// Whether the desired SAs have changed since the last call to [`Self::take_sas`].
    sas_changed: bool,
    /// The time at which [`Self::reconcile`] must run next, unless an input triggers it earlier.
    reconcile_at: Option<Instant>,
    /// The time at which a suspected regression last caused new SAs.
    suspected_at: Option<Instant>,
    /// When to ask the peer whether it still uses SAs of a retired epoch, and the current delay
    /// between two such queries.
    next_query: Option<(Instant, Duration)>,
}

impl PeerRotation {
    /// Maximum number of epochs for which a peer's reported state is stored.
    const MAX_EPOCHS: usize = 3;

    /// Creates the state for a new peer.
    ///
    /// `first_slot` should be random, so that new key slots are unlikely to collide with slots in
    /// which the peer still has old SAs.
    pub fn new(index: PeerIndex, first_slot: u8) -> Self {
        Self {
            index,
            node: None,
            removed: false,
            is_busy: false,
            generation: None,
            seen: None,
            peer_epochs: Vec::with_capacity(2),
            peer_outbound_slots: Vec::new(),
            peer_knows_generation: false,
            peer_transmit: None,
            slots: Slots::default(),
            last_inbound: Slot::new(first_slot),
            transmit: None,
            budget: SlotBudget::default(),
            inbound_retry: RetryBackoff::default(),
            outbound_retry: RetryBackoff::default(),
            outbox: Outbox::default(),
            sas_changed: false,
            reconcile_at: None,
            suspected_at: None,
            next_query: None,
        }
    }

    /// Adopts the SAs that a previous agent run installed in the kernel. Key slots that lack the SA
    /// of a lane are released.
    pub fn adopt(
        &mut self,
        sas: &[AdoptedSa],
        transmit: Option<Transmit>,
        ctx: &mut PeerContext<'_>,
    ) {
        let mut sas: Vec<_> = sas.to_vec();
        let sends = |sa: &AdoptedSa| {
            sa.direction == Direction::Out && transmit.is_some_and(|now| now.slot == sa.slot)
        };
        sas.sort_by_key(|sa| {
            (
                sa.epoch,
                sa.sender_generation.max(sa.receiver_generation),
                sends(sa),
                sa.slot,
                sa.lane,
            )
        });
        let key = |sa: &AdoptedSa| SlotKey {
            direction: sa.direction,
            slot: sa.slot,
        };
        for (at, sa) in sas.iter().enumerate() {
            if let Some(state) = self.slots.get_mut(key(sa)) {
                if sa.lane.get() == state.lanes {
                    state.lanes += 1;
                } else {
                    // The key slot lacks the SA of at least one lane. The previous agent stopped
                    // partway through an update, or an SA was deleted manually.
                    state.release();
                }
                continue;
            }
            // If the kernel has more key slots than the limit allows, keep only the newest. An
            // agent of this release never leaves that many.
            let newer: BTreeSet<_> = sas[at..]
                .iter()
                .map(key)
                .filter(|newer| newer.direction == sa.direction && *newer != key(sa))
                .collect();
            if newer.len() >= Slots::MAX {
                continue;
            }
            if sa.direction == Direction::In {
                self.last_inbound = sa.slot;
            }
            self.slots.push(SlotState {
                key: key(sa),
                epoch: sa.epoch,
                name: None,
                lanes: 1,
                sender_generation: sa.sender_generation,
                receiver_generation: sa.receiver_generation,
                session: 0,
                order: ctx.next_sequence(),
                progress: SlotProgress::Ready,
                created: ctx.now,
                since: ctx.now,
                idle_since: (sa.direction == Direction::Out && !sends(sa)).then_some(ctx.now),
                // If the first view lacks the epoch, the previous agent has already waited.
                overdue_at: Some(ctx.now),
                is_overdue: false,
                needs_replacement: false,
            });
            if sa.lane.get() != 0
                && let Some(state) = self.slots.get_mut(key(sa))
            {
                state.release();
            }
        }
        self.transmit = transmit
            .map(|transmit| transmit.slot)
            .filter(|slot| self.outbound(*slot).is_some_and(SlotState::is_ready));
        self.sas_changed = true;
    }

    /// Activates the peer after the cluster state has listed it.
    ///
    /// An acknowledgement is always scheduled, because gossip may not redeliver the ephemeral key
    /// records if the two nodes were peers before.
    pub fn join(&mut self, node: NodeId, ctx: &PeerContext<'_>) {
        self.node = Some(node);
        self.removed = false;
        self.outbox.dirty = true;
        self.outbox.schedule(ctx.now + ctx.settings.resend * 4);
    }

    /// Deactivates the peer after the cluster state has dropped it. Releases all its SAs and
    /// discards everything that the peer has reported.
    pub fn leave(&mut self, ctx: &mut PeerContext<'_>) {
        ctx.alarms.clear(self.index);
        let slots = std::mem::take(&mut self.slots);
        let node = self.node;
        *self = Self::new(self.index, self.last_inbound.get());
        (self.slots, self.node, self.removed, self.sas_changed) = (slots, node, true, true);
        for state in self.slots.iter_mut() {
            state.release();
        }
    }

    /// Marks the last acknowledgement as outdated, because this node's epochs or ephemeral keys
    /// have changed.
    ///
    /// If the pair lacks SAs for the active epoch, an acknowledgement is scheduled to carry this
    /// node's ephemeral key. After a partition, gossip or a retransmission with a long backoff may
    /// take long enough to make the pair overdue.
    pub fn epochs_changed(&mut self, ctx: &PeerContext<'_>) {
        self.outbox.dirty = true;
        let lacks_active_sas = ctx.epochs.live.iter().any(|(name, epoch)| {
            epoch.role == EpochRole::Active
                && epoch.material.is_some()
                && self.lag(*name, ctx.generation).is_some()
        });
        if lacks_active_sas && self.is_listed() {
            self.outbox.resend_delay = ctx.settings.resend;
            self.outbox.schedule(ctx.now + ctx.settings.resend * 4);
        }
    }

    /// Returns whether the cluster state lists the peer.
    pub const fn is_listed(&self) -> bool {
        !self.removed && self.node.is_some()
    }

    /// Returns whether [`Self::take_sas`] has a change to emit.
    pub fn has_sa_changes(&self) -> bool {
        self.sas_changed
    }

    /// Stores the peer's ephemeral key from a gossip record, unless the record is from an older
    /// generation.
    pub fn handle_record(&mut self, record: &EphemeralRecord, ctx: &mut PeerContext<'_>) {
        if self.observe_generation(record.generation, ctx) {
            self.record_peer_key(record.epoch, record.public, record.lanes, ctx);
        }
    }

    /// Tracks the peer's generation, and returns `false` if `generation` is outdated.
    ///
    /// A higher generation means that the peer's agent restarted. Everything that the previous run
    /// reported is then discarded, but the installed SAs stay in use.
    fn observe_generation(&mut self, generation: Generation, ctx: &mut PeerContext<'_>) -> bool {
        match self.generation {
            Some(known) if generation < known => return false,
            Some(known) if generation == known => return true,
            _ => {}
        }
        self.generation = Some(generation);
        ctx.alarms.clear(self.index);
        self.seen = None;
        self.peer_knows_generation = false;
        self.peer_epochs.clear();
        self.next_query = None;
        self.inbound_retry = RetryBackoff::default();
        self.outbound_retry = RetryBackoff::default();
        self.outbox.confirmed = false;
        self.outbox.resend_delay = ctx.settings.resend;
        true
    }

    /// Stores the peer's ephemeral key for an epoch, and returns its index in `peer_epochs`.
    ///
    /// Returns `None` if the epoch has retired. Also returns `None`, and raises an alarm, if the
    /// peer previously reported a different key.
    fn record_peer_key(
        &mut self,
        epoch: EpochName,
        public: PublicKey,
        lanes: u8,
        ctx: &mut PeerContext<'_>,
    ) -> Option<usize> {
        if !ctx.epochs.is_live_or_future(epoch) {
            return None;
        }
        if let Some(at) = self
            .peer_epochs
            .iter()
            .position(|remote| remote.epoch == epoch)
        {
            let kept = self.peer_epochs[at].public;
            if kept == public {
                return Some(at);
            }
            ctx.alarms.raise(Alarm::PeerCloned {
                peer: self.index,
                kept,
                refused: public,
            });
            return None;
        }
        self.peer_epochs
            .retain(|remote| ctx.epochs.is_live_or_future(remote.epoch));
        if self.peer_epochs.len() == Self::MAX_EPOCHS {
            let oldest =
                (0..self.peer_epochs.len()).min_by_key(|at| self.peer_epochs[*at].epoch)?;
            self.peer_epochs.swap_remove(oldest);
        }
        self.peer_epochs.push(PeerEpoch {
            epoch,
            public,
            lanes,
            secret: None,
            has_invalid_key: false,
            offer: None,
            rejected_by_peer: 0,
            rejected_locally: None,
        });
        Some(self.peer_epochs.len() - 1)
    }

    /// Updates a key slot after its SAs were installed, failed to install, were removed or were
    /// lost.
    pub fn handle_kernel_event(
        &mut self,
        key: SlotKey,
        event: KernelEvent,
        ctx: &mut PeerContext<'_>,
    ) {
        let Some(state) = self.slots.get_mut(key) else {
            return;
        };
        let inbound = key.direction == Direction::In;
        let retry = if inbound {
            &mut self.inbound_retry
        } else {
            &mut self.outbound_retry
        };
        match event {
            KernelEvent::Installed => {
                if state.progress != SlotProgress::Installing {
                    return;
                }
                state.progress = SlotProgress::Ready;
                state.since = ctx.now;
                *retry = RetryBackoff::default();
                if inbound {
                    self.send_soon(ctx);
                }
            }
            KernelEvent::Failed => {
                if state.is_released() {
                    return;
                }
                state.release();
                retry.record_failure(ctx.settings, ctx.now);
                if retry.failures == ctx.settings.failure_alarm_threshold {
                    ctx.alarms.raise(Alarm::SaInstallFailed {
                        peer: self.index,
                        direction: key.direction,
                        slot: key.slot,
                        failures: retry.failures,
                    });
                }
                self.sas_changed = true;
            }
            KernelEvent::Lost => {
                if state.is_released() {
                    return;
                }
                state.release();
                self.sas_changed = true;
                self.send_soon(ctx);
            }
            KernelEvent::Removed => {
                let live = ctx.epochs.role(state.epoch, state.name).is_some();
                if self.slots.confirm_removal(key) && !inbound {
                    self.outbox.dirty = true;
                    if live {
                        // Report the removal promptly. The peer asks about the SAs of a retired
                        // epoch, but would keep those of a live epoch until that epoch retires.
                        self.outbox.resend_delay = ctx.settings.resend;
                        self.outbox.schedule(ctx.now + ctx.settings.resend);
                    }
                }
            }
        }
    }

    /// Returns the desired SAs if they have changed since the last call. Keys are included only for
    /// SAs that have not been emitted before.
    pub fn take_sas(&mut self) -> Option<PeerSas> {
        if !std::mem::take(&mut self.sas_changed) {
            return None;
        }
        let mut sas = Vec::new();
        for direction in [Direction::In, Direction::Out] {
            for state in self
                .slots
                .in_direction_mut(direction)
                .filter(|state| !state.is_released())
            {
                let mut keys = match &mut state.progress {
                    SlotProgress::New(keys) => std::mem::take(keys).into_iter(),
                    _ => Vec::new().into_iter(),
                };
                if matches!(state.progress, SlotProgress::New(_)) {
                    state.progress = SlotProgress::Installing;
                }
                for lane in 0..state.lanes {
                    sas.push(Sa {
                        direction,
                        epoch: state.epoch,
                        slot: state.key.slot,
                        lane: Lane::new(lane).expect("checked when the slot was made"),
                        sender_generation: state.sender_generation,
                        receiver_generation: state.receiver_generation,
                        keying: keys.next().map_or(Keying::Adopted, Keying::Keyed),
                    });
                }
            }
        }
        // The list is kept for every peer until its SAs change again.
        sas.shrink_to_fit();
        Some(PeerSas {
            transmit: self.transmit(),
            sas,
        })
    }

    /// Returns the outbound SAs that currently carry traffic to the peer.
    pub fn transmit(&self) -> Option<Transmit> {
        let state = self.outbound(self.transmit?)?;
        Some(Transmit {
            epoch: state.epoch,
            slot: state.key.slot,
            lanes: state.lanes,
        })
    }

    /// Returns the time at which this node started transmitting in the current key slot.
    pub fn transmit_since(&self) -> Option<Instant> {
        Some(self.outbound(self.transmit?)?.since)
    }

    fn outbound(&self, slot: Slot) -> Option<&SlotState> {
        self.slots.get(SlotKey {
            direction: Direction::Out,
            slot,
        })
    }

    /// Returns the reason why the SAs of `epoch` are not ready in both directions, or `None` if
    /// they are ready.
    pub fn lag(&self, epoch: EpochName, generation: Generation) -> Option<LagReason> {
        let Some(remote) = self.peer_epochs.iter().find(|remote| remote.epoch == epoch) else {
            return Some(LagReason::NoKey);
        };
        if remote.has_invalid_key {
            return Some(LagReason::BrokenKey);
        }
        let is_match = |state: &SlotState, sender, receiver| {
            state.name == Some(epoch)
                && Some(state.sender_generation) == sender
                && Some(state.receiver_generation) == receiver
                && state.is_ready()
        };
        let local = Some(generation);
        if self
            .slots
            .newest(Direction::In, |state| {
                is_match(state, self.generation, local)
            })
            .is_none()
        {
            return Some(LagReason::NotInstalled);
        }
        if self
            .slots
            .newest(Direction::Out, |state| {
                is_match(state, local, self.generation)
            })
            .is_some()
        {
            return None;
        }
        let offered = remote
            .offer
            .is_some_and(|offer| offer.sender_generation == generation);
        Some(if offered {
            LagReason::NotInstalled
        } else {
            LagReason::NotAcknowledged
        })
    }

    /// Returns the time at which the next reconciliation or acknowledgement for this peer is due.
    pub fn deadline(&self) -> Option<Instant> {
        let send_at = self.outbox.send_at.filter(|_| self.node.is_some());
        [self.reconcile_at, send_at].into_iter().flatten().min()
    }
}
