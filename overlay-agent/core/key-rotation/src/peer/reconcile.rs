//! Decides when one peer's SAs are installed, selected for transmitting, and removed.
//!
//! [`PeerRotation::reconcile`] is idempotent, and runs after every input and at every deadline. Its
//! rules therefore do not depend on the order in which inputs arrive.

use overlay_cluster::{
    id::EpochName,
    key::schedule::{PairError, PairSecret, SaParty, SaTranscript},
};
use overlay_ebpf::abi::{Epoch, Lane};
use overlay_primitives::{secret::KeyMaterial, time::Instant};

use super::{PeerContext, PeerRotation};
use crate::{
    alarm::Alarm,
    epochs::StagingId,
    log_view::EpochRole,
    sa::{Direction, SlotKey},
    settings::RotationSettings,
    slots::{SlotProgress, SlotState},
};

impl PeerRotation {
    pub fn reconcile(&mut self, ctx: &mut PeerContext<'_>) {
        self.reconcile_at = None;
        self.slots.drop_cancelled();
        if self.removed {
            return;
        }
        self.drop_stale_secrets(ctx);
        self.limit_ages(ctx);
        let names: Vec<EpochName> = ctx
            .epochs
            .live
            .iter()
            .filter(|(_, epoch)| epoch.material.is_some())
            .map(|(name, _)| *name)
            .collect();
        for name in names {
            if self.ensure_pair_secret(name, ctx) {
                self.stage_inbound(name, ctx);
                self.stage_outbound(name, ctx);
            }
        }
        self.select_transmit_slot(ctx);
        self.retire_slots(ctx);
        self.query_retired_slots(ctx);
        self.slots.drop_cancelled();
    }

    pub(super) fn schedule_reconcile(&mut self, at: Instant) {
        self.reconcile_at = Some(self.reconcile_at.map_or(at, |set| set.min(at)));
    }

    /// Drops the pair secrets of epochs whose key material this node has discarded.
    fn drop_stale_secrets(&mut self, ctx: &PeerContext<'_>) {
        for remote in &mut self.peer_epochs {
            let live = ctx.epochs.live.get(&remote.epoch);
            if live.is_none_or(|epoch| epoch.material.is_none()) {
                remote.secret = None;
            }
        }
    }

    /// Derives the pair secret for an epoch if necessary. Returns `false` if an input is missing or
    /// the peer's key is invalid.
    fn ensure_pair_secret(&mut self, name: EpochName, ctx: &mut PeerContext<'_>) -> bool {
        let Some(remote) = self
            .peer_epochs
            .iter_mut()
            .find(|remote| remote.epoch == name)
        else {
            return false;
        };
        if remote.secret.is_some() || remote.has_invalid_key {
            return !remote.has_invalid_key;
        }
        let Some(material) = &ctx.epochs.live[&name].material else {
            return false;
        };
        match PairSecret::new(&material.secrets, &material.ephemeral, remote.public) {
            Ok(secret) => remote.secret = Some(secret),
            Err(PairError::ZeroSharedSecret(public)) => {
                remote.has_invalid_key = true;
                ctx.alarms.raise(Alarm::InvalidPeerKey {
                    peer: self.index,
                    public,
                });
            }
        }
        !remote.has_invalid_key
    }

    /// Creates inbound SAs for the peer's current ephemeral key, unless usable SAs already exist.
    fn stage_inbound(&mut self, name: EpochName, ctx: &mut PeerContext<'_>) {
        let (Some(node), Some(generation)) = (self.node, self.generation) else {
            return;
        };
        let Some(remote) = self.peer_epochs.iter().find(|remote| remote.epoch == name) else {
            return;
        };
        let rejected = remote.rejected_by_peer;
        let local_generation = ctx.generation;
        let present = |state: &SlotState| {
            state.name == Some(name)
                && state.sender_generation == generation
                && state.receiver_generation == local_generation
        };
        let is_usable = |state: &SlotState| state.session > rejected && !state.needs_replacement;
        if self
            .slots
            .newest(Direction::In, present)
            .is_some_and(is_usable)
        {
            return;
        }
        if !self.inbound_retry.is_due(ctx.now) {
            if let Some(at) = self.inbound_retry.at {
                self.schedule_reconcile(at);
            }
            return;
        }
        let transmit_slot = self.peer_transmit.map(|(slot, _)| slot);
        let newest: Vec<_> = ctx
            .epochs
            .live
            .keys()
            .filter_map(|live| {
                let of_epoch = |state: &SlotState| state.name == Some(*live) && state.is_ready();
                Some(self.slots.newest(Direction::In, of_epoch)?.key.slot)
            })
            .collect();
        // Never evict a key slot that the peer might transmit in. The peer's list of slots is
        // reliable only once it has acknowledged this node's current generation.
        let (peer_knows_generation, peer_slots) =
            (self.peer_knows_generation, &self.peer_outbound_slots);
        let room = self.slots.make_room(Direction::In, |state| {
            Some(state.key.slot) == transmit_slot
                || peer_slots.contains(&state.key.slot)
                || !peer_knows_generation
                || (newest.contains(&state.key.slot)
                    && !(present(state) && state.session <= rejected))
        });
        if !room {
            self.sas_changed = true;
            return;
        }
        if let Err(at) = self.budget.spend(ctx.settings, ctx.now) {
            self.schedule_reconcile(at);
            return;
        }
        let slot = self
            .slots
            .next_free_inbound(self.last_inbound, &self.peer_outbound_slots);
        let Some((secret, public, lanes)) = self.pair_secret(name, ctx) else {
            return;
        };
        let session = ctx.next_sequence();
        let material = ctx.epochs.live[&name].material.as_ref();
        let our_public = material.map(|material| material.ephemeral.public());
        let transcript = SaTranscript {
            cluster: ctx.cluster,
            epoch: name,
            sender: SaParty {
                node,
                generation,
                public,
            },
            receiver: SaParty {
                node: ctx.node,
                generation: local_generation,
                public: our_public.expect("a pair secret was made of it"),
            },
            session,
            slot,
            lane: FIRST_LANE,
        };
        let keys = derive_lane_keys(secret, transcript, lanes);
        self.last_inbound = slot;
        self.push_slot(Direction::In, transcript, keys, ctx);
    }

    /// Creates the outbound SAs that match the inbound SAs offered by the peer. Each offer is used
    /// at most once, and must match this node's current ephemeral key.
    fn stage_outbound(&mut self, name: EpochName, ctx: &mut PeerContext<'_>) {
        let (Some(node), Some(generation)) = (self.node, self.generation) else {
            return;
        };
        let Some(remote) = self
            .peer_epochs
            .iter_mut()
            .find(|remote| remote.epoch == name)
        else {
            return;
        };
        let Some(offer) = remote.offer else { return };
        let Some(material) = &ctx.epochs.live[&name].material else {
            return;
        };
        let our_public = material.ephemeral.public();
        if offer.sender_generation != ctx.generation || offer.sender_public != our_public {
            return;
        }
        let is_staged = self.slots.in_direction(Direction::Out).any(|state| {
            state.name == Some(name)
                && state.session == offer.session
                && state.receiver_generation == generation
                && !state.is_released()
                && !state.needs_replacement
        });
        if is_staged {
            return;
        }
        if !self.outbound_retry.is_due(ctx.now) {
            if let Some(at) = self.outbound_retry.at {
                self.schedule_reconcile(at);
            }
            return;
        }
        let staging = StagingId {
            generation,
            session: offer.session,
        };
        if material
            .last_used_staging
            .get(&self.index)
            .is_some_and(|used| *used >= staging)
        {
            // The keys for this offer were already emitted and must not be reused. Reject the
            // offer, so that the peer stages new SAs.
            if remote.rejected_locally != Some(offer.session) {
                remote.rejected_locally = Some(offer.session);
                self.send_soon(ctx);
            }
            return;
        }
        let key = SlotKey {
            direction: Direction::Out,
            slot: offer.slot,
        };
        if let Some(state) = self.slots.get_mut(key) {
            // The peer has reused this slot number for new SAs, so it has removed the old ones.
            // Release ours without draining, because packets sent with them are lost anyway.
            if !state.is_released() {
                state.release();
                self.sas_changed = true;
            }
            return;
        }
        // Evict only key slots that have drained. Packets marked for a recently used slot may still
        // be queued on this host.
        let (transmit_slot, now, drain) = (self.transmit, ctx.now, ctx.settings.drain);
        let drained = |state: &SlotState| state.idle_since.map(|idle| idle + drain);
        let room = self.slots.make_room(Direction::Out, |state| {
            Some(state.key.slot) == transmit_slot || drained(state).is_none_or(|at| at > now)
        });
        if !room {
            self.sas_changed = true;
            let next = self
                .slots
                .in_direction(Direction::Out)
                .filter_map(drained)
                .min();
            if let Some(at) = next.filter(|at| *at > now) {
                self.schedule_reconcile(at);
            }
            return;
        }
        if let Err(at) = self.budget.spend(ctx.settings, ctx.now) {
            self.schedule_reconcile(at);
            return;
        }
        let Some((secret, public, _)) = self.pair_secret(name, ctx) else {
            return;
        };
        let transcript = SaTranscript {
            cluster: ctx.cluster,
            epoch: name,
            sender: SaParty {
                node: ctx.node,
                generation: ctx.generation,
                public: our_public,
            },
            receiver: SaParty {
                node,
                generation,
                public,
            },
            session: offer.session,
            slot: offer.slot,
            lane: FIRST_LANE,
        };
        let keys = derive_lane_keys(secret, transcript, offer.lanes);
        if let Some(epoch) = ctx.epochs.live.get_mut(&name)
            && let Some(material) = &mut epoch.material
        {
            material.last_used_staging.insert(self.index, staging);
        }
        self.push_slot(Direction::Out, transcript, keys, ctx);
    }

    /// Returns the pair secret, the peer's ephemeral public key, and the number of lanes for
    /// traffic from the peer.
    fn pair_secret(
        &self,
        name: EpochName,
        ctx: &PeerContext<'_>,
    ) -> Option<(&PairSecret, overlay_cluster::key::schedule::PublicKey, u8)> {
        let remote = self
            .peer_epochs
            .iter()
            .find(|remote| remote.epoch == name)?;
        let lanes = match self.is_busy {
            true => RotationSettings::MAX_LANES,
            false => remote.lanes.max(ctx.inbound_lanes),
        };
        Some((remote.secret.as_ref()?, remote.public, lanes))
    }

    fn push_slot(
        &mut self,
        direction: Direction,
        name: SaTranscript,
        keys: Vec<KeyMaterial>,
        ctx: &mut PeerContext<'_>,
    ) {
        let lanes = u8::try_from(keys.len()).expect("at most 16 lanes");
        self.slots.push(SlotState {
            key: SlotKey {
                direction,
                slot: name.slot,
            },
            epoch: Epoch::new(name.epoch.number),
            name: Some(name.epoch),
            lanes,
            sender_generation: name.sender.generation,
            receiver_generation: name.receiver.generation,
            session: name.session,
            order: ctx.next_sequence(),
            progress: SlotProgress::New(keys),
            created: ctx.now,
            since: ctx.now,
            idle_since: (direction == Direction::Out).then_some(ctx.now),
            overdue_at: None,
            is_overdue: false,
            needs_replacement: false,
        });
        self.schedule_reconcile(ctx.now + ctx.settings.max_age / 2);
        self.sas_changed = true;
        self.outbox.dirty |= direction == Direction::Out;
    }

    /// Selects the outbound key slot that carries traffic to the peer.
    ///
    /// The active epoch is preferred, then a staged epoch, then a retiring epoch. Within an epoch,
    /// the newest installed slot wins. If no live epoch has a slot, the current slot stays selected.
    fn select_transmit_slot(&mut self, ctx: &mut PeerContext<'_>) {
        let sends = self.transmit.and_then(|slot| self.outbound(slot));
        if !ctx.epochs.is_synced && sends.is_some_and(SlotState::is_ready) {
            // Keep transmitting in the key slot that the previous agent selected, until the first
            // view of the cluster state arrives. That agent had the cluster state when it chose the
            // slot.
            return;
        }
        let peer_epoch = self.peer_transmit.map(|(_, epoch)| epoch);
        let best = self
            .slots
            .in_direction(Direction::Out)
            .filter(|state| state.is_ready())
            .filter_map(|state| {
                let role = match ctx.epochs.role(state.epoch, state.name) {
                    // The peer already transmits in this epoch, so this node's cluster state is
                    // probably lagging. Treat the epoch as active.
                    Some(EpochRole::Staged) if peer_epoch == Some(state.epoch) => {
                        Some(EpochRole::Active)
                    }
                    None if Some(state.key.slot) != self.transmit => return None,
                    role => role,
                };
                Some((role, state.epoch, state.order, state.key.slot))
            })
            .max()
            .map(|(.., slot)| slot);
        if best == self.transmit {
            return;
        }
        let before = self.transmit_epoch();
        for state in self.slots.in_direction_mut(Direction::Out) {
            if Some(state.key.slot) == self.transmit {
                state.idle_since = Some(ctx.now);
            }
            if Some(state.key.slot) == best {
                (state.idle_since, state.since) = (None, ctx.now);
            }
        }
        self.transmit = best;
        // The peer has probably switched too, so end the backoff of the queries.
        self.next_query = None;
        self.sas_changed = true;
        self.outbox.dirty = true;
        if before == self.transmit_epoch() {
            // The key slot for transmitting changed within one epoch. Notify the peer now, or it
            // would keep the replaced SAs until the epoch retires.
            self.send_soon(ctx);
        }
    }

    fn transmit_epoch(&self) -> Option<Epoch> {
        Some(self.outbound(self.transmit?)?.epoch)
    }
}

const FIRST_LANE: Lane = match Lane::new(0) {
    Ok(lane) => lane,
    Err(_) => panic!("lane 0 exists"),
};

fn derive_lane_keys(secret: &PairSecret, name: SaTranscript, lanes: u8) -> Vec<KeyMaterial> {
    (0..lanes)
        .map(|lane| {
            let lane = Lane::new(lane).expect("lanes are checked where they are read");
            secret.derive_key(&SaTranscript { lane, ..name })
        })
        .collect()
}
