//! The rotation with one peer: the state of both nodes, and the SAs between them.

mod message;
mod reconcile;

use std::{collections::BTreeSet, time::Duration};

use overlay_ebpf::abi::{Epoch, Lane, PeerIndex, Slot};

use super::{
    acknowledgement::{MessageId, StagedSas},
    alarm::Alarm,
    alarms::Alarms,
    digest::LagReason,
    epochs::LiveEpochs,
    sa::{AdoptedSa, Direction, KernelEvent, Keying, PeerSas, Sa, SlotKey, Transmit},
    settings::RotationSettings,
    slots::{SlotProgress, SlotState, Slots},
};
use crate::{
    cluster::id::{ClusterId, EpochName, Generation, NodeId},
    key::schedule::{EphemeralRecord, PairSecret, PublicKey},
    time::Instant,
};

/// The parts of the node's state machine that each peer uses.
pub(crate) struct PeerContext<'a> {
    pub settings: &'a RotationSettings,
    pub inbound_lanes: u8,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub index: PeerIndex,
    pub generation: Generation,
    pub epochs: &'a mut LiveEpochs,
    /// Numbers stagings, messages and slots. One counter serves all peers, so that a peer which
    /// leaves and comes back never gets a number twice.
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

/// The state of one epoch that the peer has reported in its present generation.
#[derive(Debug)]
struct PeerEpoch {
    epoch: EpochName,
    public: PublicKey,
    lanes: u8,
    /// The pair secret, which is derived when it is first needed and dropped together with this
    /// node's key material.
    secret: Option<PairSecret>,
    /// Whether the peer's key is of small order.
    has_invalid_key: bool,
    /// The SAs that the peer has staged for this node.
    offer: Option<StagedSas>,
    /// The last session of this node's stagings that the peer cannot use.
    rejected_by_peer: u64,
    /// The last session of the peer's stagings that this node cannot use.
    rejected_locally: Option<u64>,
}

/// The delay before something that failed is tried again.
#[derive(Debug, Default)]
struct RetryBackoff {
    failures: u32,
    at: Option<Instant>,
}

impl RetryBackoff {
    /// Schedules the next attempt. It is at a whole multiple of the delay, because a kernel that
    /// refuses the SAs of one peer mostly refuses those of others too: all are then tried together,
    /// with one plan for all.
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

/// Limits the work that a peer can cause in this node's kernel to this many new slots per
/// [`RotationSettings::retry`]. A valid peer needs one per direction and epoch.
#[derive(Debug, Default)]
struct SlotBudget {
    window_start: Option<Instant>,
    spent: u32,
}

impl SlotBudget {
    const MAX_SLOTS: u32 = 8;

    /// Takes one slot from the budget, or returns when the next is available.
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

/// The schedule of messages to the peer.
#[derive(Debug, Default)]
struct Outbox {
    /// The number of the last message with a change.
    sequence: u64,
    /// Whether the peer has received that message.
    confirmed: bool,
    /// Whether something has changed since the last message.
    dirty: bool,
    /// When the next message is sent; `None` if there is none.
    send_at: Option<Instant>,
    /// The delay from that message to its repetition.
    resend_delay: Duration,
}

impl Outbox {
    fn schedule(&mut self, at: Instant) {
        self.send_at = Some(self.send_at.map_or(at, |set| set.min(at)));
    }
}

/// The state of the rotation with one peer.
#[derive(Debug)]
pub(crate) struct PeerRotation {
    pub index: PeerIndex,
    /// The id of the peer. It is `None` for a peer with adopted SAs until the log names it.
    pub node: Option<NodeId>,
    /// Whether the log does not pair the two nodes any more. The peer is then forgotten once its
    /// SAs are gone.
    pub removed: bool,
    generation: Option<Generation>,
    /// The newest message that was received.
    seen: Option<MessageId>,
    peer_epochs: Vec<PeerEpoch>,
    peer_outbound_slots: Vec<Slot>,
    /// Whether the newest message is from the peer's present agent to the present agent of this
    /// node. Neither accepts what an earlier agent has staged.
    peer_knows_generation: bool,
    peer_transmit: Option<(Slot, Epoch)>,
    pub slots: Slots,
    last_inbound: Slot,
    transmit: Option<Slot>,
    budget: SlotBudget,
    inbound_retry: RetryBackoff,
    outbound_retry: RetryBackoff,
    outbox: Outbox,
    /// Whether the desired SAs differ from those that were handed out last.
    sas_changed: bool,
    /// When [`Self::reconcile`] is due if no input arrives before.
    reconcile_at: Option<Instant>,
}

impl PeerRotation {
    /// Most epochs that are known of a peer at one time.
    const MAX_EPOCHS: usize = 3;

    /// `first_slot` should be random, because a random number is seldom one that the peer still
    /// holds.
    pub fn new(index: PeerIndex, first_slot: u8) -> Self {
        Self {
            index,
            node: None,
            removed: false,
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
        }
    }

    /// Takes over the SAs that an earlier agent installed.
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
                    // The earlier agent stopped between two lanes, or a lane was removed by hand.
                    state.release();
                }
                continue;
            }
            // An agent of this release never leaves more slots than the limit. If there are more,
            // the newest are kept.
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
                since: ctx.now,
                idle_since: (sa.direction == Direction::Out && !sends(sa)).then_some(ctx.now),
                expires: None,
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

    /// Pairs the peer with this node, as the log does. A message is scheduled even if nothing
    /// changes, because two nodes that were paired before may not receive each other's records
    /// again.
    pub fn join(&mut self, node: NodeId, ctx: &PeerContext<'_>) {
        self.node = Some(node);
        self.removed = false;
        self.outbox.dirty = true;
        self.outbox.schedule(ctx.now + ctx.settings.resend * 4);
    }

    /// Ends the pairing, as the log does. All SAs are dropped, and nothing that the peer has
    /// reported counts if it is paired again.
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

    /// Notes that this node's keys for the peer have changed, so the last message is out of date.
    pub fn epochs_changed(&mut self) {
        self.outbox.dirty = true;
    }

    /// Whether the desired SAs have changed.
    pub fn has_sa_changes(&self) -> bool {
        self.sas_changed
    }

    /// Takes the ephemeral key in a record of the peer.
    pub fn handle_record(&mut self, record: &EphemeralRecord, ctx: &mut PeerContext<'_>) {
        if self.observe_generation(record.generation, ctx) {
            self.record_peer_key(record.epoch, record.public, record.lanes, ctx);
        }
    }

    /// Whether a message of this generation counts. A higher generation is a new agent of the peer,
    /// which voids everything that the earlier one reported; only the SAs in both kernels stay.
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
        self.inbound_retry = RetryBackoff::default();
        self.outbound_retry = RetryBackoff::default();
        self.outbox.confirmed = false;
        self.outbox.resend_delay = ctx.settings.resend;
        true
    }

    /// The index in `theirs` of an epoch, if its key is the known one or the first.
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

    /// Takes what the executor has done to a slot, or what it has found.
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
                        // The peer drops SAs of a retired epoch without a message. Those of a live
                        // epoch would stay until it retires, so the message is sent soon.
                        self.outbox.resend_delay = ctx.settings.resend;
                        self.outbox.schedule(ctx.now + ctx.settings.resend);
                    }
                }
            }
        }
    }

    /// The desired SAs, with the keys that were not handed out before.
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
        Some(PeerSas {
            transmit: self.transmit(),
            sas,
        })
    }

    /// The slot and the lanes in which this node sends to the peer.
    pub fn transmit(&self) -> Option<Transmit> {
        let state = self.outbound(self.transmit?)?;
        Some(Transmit {
            epoch: state.epoch,
            slot: state.key.slot,
            lanes: state.lanes,
        })
    }

    /// Since when this node sends in that slot.
    pub fn transmit_since(&self) -> Option<Instant> {
        Some(self.outbound(self.transmit?)?.since)
    }

    fn outbound(&self, slot: Slot) -> Option<&SlotState> {
        self.slots.get(SlotKey {
            direction: Direction::Out,
            slot,
        })
    }

    /// What is missing before both directions are ready in an epoch.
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

    /// When the peer is due for an update or a message if no input arrives before.
    pub fn deadline(&self) -> Option<Instant> {
        let send_at = self.outbox.send_at.filter(|_| self.node.is_some());
        [self.reconcile_at, send_at].into_iter().flatten().min()
    }
}
