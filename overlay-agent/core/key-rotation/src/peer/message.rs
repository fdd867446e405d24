//! Sends, retransmits and processes the acknowledgements exchanged with one peer.

use overlay_primitives::time::Instant;

use super::{PeerContext, PeerRotation};
use crate::{
    acknowledgement::{Acknowledgement, EpochState, MessageId, RejectedStaging, StagedSas},
    alarm::Alarm,
    log_view::EpochRole,
    sa::{Direction, SlotKey},
    slots::SlotState,
};

impl PeerRotation {
    /// Schedules an acknowledgement immediately and resets the retransmission backoff. Used for
    /// changes that the peer is waiting for.
    pub(crate) fn send_soon(&mut self, ctx: &PeerContext<'_>) {
        self.send_change_at(ctx.now, ctx);
    }

    /// Retransmits an unconfirmed acknowledgement immediately, and resets the backoff.
    pub(crate) fn resend_now(&mut self, ctx: &PeerContext<'_>) {
        if self.outbox.send_at.is_some() && !self.outbox.confirmed {
            self.outbox.resend_delay = ctx.settings.resend;
            self.outbox.schedule(ctx.now);
        }
    }

    fn send_change_at(&mut self, time: Instant, ctx: &PeerContext<'_>) {
        self.outbox.dirty = true;
        self.outbox.resend_delay = ctx.settings.resend;
        self.outbox.schedule(time);
    }

    /// Processes an acknowledgement. The caller must have verified its sender, recipient and
    /// cluster.
    pub fn receive(&mut self, message: &Acknowledgement, ctx: &mut PeerContext<'_>) {
        // Delay the reply slightly, so that other changes can be batched into the same message.
        let reply_at = ctx.now + ctx.settings.resend / 4;
        if message.wants_reply {
            self.outbox.schedule(reply_at);
        }
        if !self.observe_generation(message.generation, ctx) {
            // The message comes from an earlier run of the peer's agent, or from a peer whose state
            // was rolled back. Reply, so that the peer learns of its newer generation.
            self.outbox.schedule(reply_at);
            return;
        }
        let id = MessageId {
            generation: message.generation,
            sequence: message.sequence,
        };
        if let Some(seen) = message.seen
            && seen.generation > ctx.generation
        {
            ctx.alarms.raise(Alarm::GenerationBehind {
                ours: ctx.generation,
                known: seen.generation,
            });
        }
        if let Some(seen) = message.seen
            && seen.generation == ctx.generation
            && (1..seen.sequence).contains(&self.outbox.sequence)
        {
            // This node's disk was reverted, so an earlier run had the same generation. The peer
            // ignores all messages until their sequence numbers pass those of that run.
            self.outbox.sequence = seen.sequence;
            self.send_change_at(reply_at, ctx);
        }
        if self.seen.is_some_and(|seen| seen > id) {
            return;
        }
        let confirms = message.seen
            == Some(MessageId {
                generation: ctx.generation,
                sequence: self.outbox.sequence,
            });
        if !confirms && self.outbox.confirmed {
            // The peer had confirmed our last message but has lost that state, because it restarted
            // or temporarily removed this node as a peer. Send the message again.
            self.outbox.resend_delay = ctx.settings.resend;
            self.outbox.schedule(reply_at);
        }
        self.outbox.confirmed = confirms;
        if confirms && !self.outbox.dirty && !message.wants_reply {
            self.outbox.send_at = None;
        }
        // A reverted peer can repeat the id of a message from an earlier epoch.
        let is_new_offer = |state: &EpochState| {
            let mut known = self.peer_epochs.iter();
            state.staged.is_some()
                && ctx.epochs.is_live_or_future(state.epoch)
                && !known.any(|it| it.epoch == state.epoch && it.offer.is_some())
        };
        if self.seen == Some(id) && !message.epochs.iter().any(is_new_offer) {
            return;
        }
        self.seen = Some(id);
        for remote in &mut self.peer_epochs {
            remote.offer = None;
        }
        for state in &message.epochs {
            self.handle_epoch_state(state, ctx);
        }
        self.peer_outbound_slots.clone_from(&message.outbound_slots);
        self.peer_knows_generation = message
            .seen
            .is_some_and(|seen| seen.generation == ctx.generation);
        self.peer_transmit = message.transmit;
        self.mark_idle_inbound_slots(message, ctx.now);
    }

    fn handle_epoch_state(&mut self, state: &EpochState, ctx: &mut PeerContext<'_>) {
        let Some(at) = self.record_peer_key(state.epoch, state.public, state.lanes, ctx) else {
            return;
        };
        let remote = &mut self.peer_epochs[at];
        remote.offer = state.staged;
        if let Some(rejected) = state.rejected
            && rejected.receiver_generation == ctx.generation
            // Ignore a session number that this node has not assigned yet, because the peer cannot
            // have rejected it.
            && rejected.session <= *ctx.counter
        {
            remote.rejected_by_peer = rejected.session;
        }
    }

    /// Marks an inbound key slot as idle if the peer has no outbound SAs for it and will install
    /// none, because the peer transmits in a newer slot or has only the secrets of later epochs.
    fn mark_idle_inbound_slots(&mut self, message: &Acknowledgement, now: Instant) {
        let transmit_order = message.transmit.and_then(|(slot, _)| {
            let direction = Direction::In;
            Some(self.slots.get(SlotKey { direction, slot })?.order)
        });
        let oldest_epoch = message.epochs.first().map(|state| state.epoch.number);
        for state in self.slots.in_direction_mut(Direction::In) {
            let is_superseded = transmit_order.is_some_and(|order| state.order < order)
                || oldest_epoch.is_some_and(|number| state.epoch.get() < number);
            if is_superseded && !message.outbound_slots.contains(&state.key.slot) {
                state.idle_since.get_or_insert(now);
            } else {
                state.idle_since = None;
            }
        }
    }

    /// Builds the next acknowledgement if one is due, and schedules its retransmission.
    pub fn next_message(&mut self, ctx: &mut PeerContext<'_>) -> Option<Acknowledgement> {
        if self.outbox.send_at.is_none_or(|at| at > ctx.now) || self.removed {
            return None;
        }
        let to = self.node?;
        if self.outbox.dirty || self.outbox.sequence == 0 {
            let successor = self.outbox.sequence.saturating_add(1);
            self.outbox.sequence = ctx.next_sequence().max(successor);
            self.outbox.dirty = false;
            self.outbox.confirmed = false;
        }
        let wants_reply = !self.outbox.confirmed;
        self.outbox.send_at =
            wants_reply.then(|| ctx.now + self.outbox.resend_delay.max(ctx.settings.resend));
        self.outbox.resend_delay =
            (self.outbox.resend_delay.max(ctx.settings.resend) * 2).min(ctx.settings.resend_max);
        Some(Acknowledgement {
            cluster: ctx.cluster,
            from: ctx.node,
            to,
            index: ctx.index,
            generation: ctx.generation,
            sequence: self.outbox.sequence,
            seen: self.seen.or(self.generation.map(|generation| MessageId {
                generation,
                sequence: 0,
            })),
            wants_reply,
            epochs: self.epoch_states(ctx),
            outbound_slots: self
                .slots
                .in_direction(Direction::Out)
                .map(|state| state.key.slot)
                .collect(),
            transmit: self
                .transmit()
                .map(|transmit| (transmit.slot, transmit.epoch)),
        })
    }

    fn epoch_states(&self, ctx: &PeerContext<'_>) -> Vec<EpochState> {
        let mut states: Vec<_> = ctx
            .epochs
            .live
            .iter()
            .rev()
            .filter(|(_, epoch)| epoch.role != EpochRole::Retiring)
            .filter_map(|(name, epoch)| {
                let material = epoch.material.as_ref()?;
                let remote = self.peer_epochs.iter().find(|remote| remote.epoch == *name);
                let staged = self
                    .slots
                    .newest(Direction::In, |state| {
                        state.name == Some(*name)
                            && Some(state.sender_generation) == self.generation
                            && state.receiver_generation == ctx.generation
                            && state.is_ready()
                    })
                    .zip(remote)
                    .map(|(state, remote): (&SlotState, _)| StagedSas {
                        sender_generation: state.sender_generation,
                        sender_public: remote.public,
                        slot: state.key.slot,
                        lanes: state.lanes,
                        session: state.session,
                    });
                let rejected = remote
                    .and_then(|remote| remote.rejected_locally)
                    .zip(self.generation)
                    .map(|(session, receiver_generation)| RejectedStaging {
                        receiver_generation,
                        session,
                    });
                Some(EpochState {
                    epoch: *name,
                    public: material.ephemeral.public(),
                    lanes: ctx.settings.lanes,
                    staged,
                    rejected,
                })
            })
            .take(Acknowledgement::MAX_EPOCHS)
            .collect();
        states.reverse();
        states
    }
}
