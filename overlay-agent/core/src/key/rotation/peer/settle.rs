//! The rules by which the SAs of one peer are staged, switched and retired.
//!
//! [`PeerRotation::settle`] is idempotent. It is called after every input and at every deadline, so
//! no rule depends on the order in which inputs arrive.

use overlay_ebpf::abi::{Epoch, Lane};

use super::{Context, PeerRotation};
use crate::{
    cluster::id::EpochName,
    key::{
        rotation::{
            alarm::Alarm,
            epochs::StagingId,
            log_view::EpochRole,
            sa::{Direction, SlotKey},
            slots::{SlotProgress, SlotState},
        },
        schedule::{PairError, PairSecret, SaName, Side},
    },
    secret::KeyMaterial,
    time::Instant,
};

impl PeerRotation {
    pub fn settle(&mut self, ctx: &mut Context<'_>) {
        self.settle_at = None;
        self.slots.drop_cancelled();
        if self.gone {
            return;
        }
        self.forget_secrets(ctx);
        let names: Vec<EpochName> = ctx
            .epochs
            .live
            .iter()
            .filter(|(_, epoch)| epoch.material.is_some())
            .map(|(name, _)| *name)
            .collect();
        for name in names {
            if self.agree(name, ctx) {
                self.stage(name, ctx);
                self.accept(name, ctx);
            }
        }
        self.choose(ctx);
        if self.retire(ctx) {
            // The slot that carried the traffic may have been dropped.
            self.choose(ctx);
        }
        self.slots.drop_cancelled();
    }

    fn wake(&mut self, at: Instant) {
        self.settle_at = Some(self.settle_at.map_or(at, |set| set.min(at)));
    }

    /// Drops pair secrets whose epoch has no key material any more.
    fn forget_secrets(&mut self, ctx: &Context<'_>) {
        for theirs in &mut self.theirs {
            let live = ctx.epochs.live.get(&theirs.epoch);
            if live.is_none_or(|epoch| epoch.material.is_none()) {
                theirs.secret = None;
            }
        }
    }

    /// Derives the pair secret of the epoch if it is missing, and returns whether there is one.
    fn agree(&mut self, name: EpochName, ctx: &mut Context<'_>) -> bool {
        let Some(theirs) = self.theirs.iter_mut().find(|theirs| theirs.epoch == name) else {
            return false;
        };
        if theirs.secret.is_some() || theirs.broken {
            return !theirs.broken;
        }
        let Some(material) = &ctx.epochs.live[&name].material else {
            return false;
        };
        match PairSecret::new(&material.secrets, &material.ephemeral, theirs.public) {
            Ok(secret) => theirs.secret = Some(secret),
            Err(PairError::ZeroSharedSecret(public)) => {
                theirs.broken = true;
                ctx.alarms.raise(Alarm::InvalidPeerKey {
                    peer: self.index,
                    public,
                });
            }
        }
        !theirs.broken
    }

    /// Installs inbound SAs for the peer's present key, unless there are some already.
    fn stage(&mut self, name: EpochName, ctx: &mut Context<'_>) {
        let (Some(node), Some(generation)) = (self.node, self.generation) else {
            return;
        };
        let Some(theirs) = self.theirs.iter().find(|theirs| theirs.epoch == name) else {
            return;
        };
        let refused = theirs.refused_by_them;
        let ours = ctx.generation;
        let present = |state: &SlotState| {
            state.name == Some(name)
                && state.sender_generation == generation
                && state.receiver_generation == ours
        };
        if self
            .slots
            .newest(Direction::In, present)
            .is_some_and(|state| state.session > refused)
        {
            return;
        }
        if !self.inbound_retry.is_due(ctx.now) {
            if let Some(at) = self.inbound_retry.at {
                self.wake(at);
            }
            return;
        }
        let sends_in = self.their_transmit.map(|(slot, _)| slot);
        let newest: Vec<_> = ctx
            .epochs
            .live
            .keys()
            .filter_map(|live| {
                let of_epoch = |state: &SlotState| state.name == Some(*live) && state.is_ready();
                Some(self.slots.newest(Direction::In, of_epoch)?.key.slot)
            })
            .collect();
        // The peer may send in any slot that its kernel holds, and only a message of its present
        // agent to this one says which slots those are.
        let (knows_us, held) = (self.knows_us, &self.their_held);
        let room = self.slots.make_room(Direction::In, |state| {
            Some(state.key.slot) == sends_in
                || held.contains(&state.key.slot)
                || !knows_us
                || (newest.contains(&state.key.slot)
                    && !(present(state) && state.session <= refused))
        });
        if !room {
            self.changed = true;
            return;
        }
        if let Err(at) = self.budget.spend(ctx.settings, ctx.now) {
            self.wake(at);
            return;
        }
        let slot = self
            .slots
            .next_free_inbound(self.last_inbound, &self.their_held);
        let Some((secret, public, lanes)) = self.pair_secret(name, ctx) else {
            return;
        };
        let session = ctx.count();
        let material = ctx.epochs.live[&name].material.as_ref();
        let our_public = material.map(|material| material.ephemeral.public());
        let sa_name = SaName {
            cluster: ctx.cluster,
            epoch: name,
            sender: Side {
                node,
                generation,
                public,
            },
            receiver: Side {
                node: ctx.node,
                generation: ours,
                public: our_public.expect("a pair secret was made of it"),
            },
            session,
            slot,
            lane: FIRST_LANE,
        };
        let keys = keys(secret, sa_name, lanes);
        self.last_inbound = slot;
        self.push(Direction::In, sa_name, keys, ctx);
    }

    /// Installs outbound SAs once for what the peer has staged for this node's present key.
    fn accept(&mut self, name: EpochName, ctx: &mut Context<'_>) {
        let (Some(node), Some(generation)) = (self.node, self.generation) else {
            return;
        };
        let Some(theirs) = self.theirs.iter_mut().find(|theirs| theirs.epoch == name) else {
            return;
        };
        let Some(offer) = theirs.offer else { return };
        let Some(material) = &ctx.epochs.live[&name].material else {
            return;
        };
        let our_public = material.ephemeral.public();
        if offer.sender_generation != ctx.generation || offer.sender_public != our_public {
            return;
        }
        let taken = self.slots.in_direction(Direction::Out).any(|state| {
            state.name == Some(name)
                && state.session == offer.session
                && state.receiver_generation == generation
                && !state.is_released()
        });
        if taken {
            return;
        }
        if !self.outbound_retry.is_due(ctx.now) {
            if let Some(at) = self.outbound_retry.at {
                self.wake(at);
            }
            return;
        }
        let use_of = StagingId {
            generation,
            session: offer.session,
        };
        if material
            .last_used_staging
            .get(&self.index)
            .is_some_and(|used| *used >= use_of)
        {
            // These keys were handed out before, so the peer is asked for another staging.
            if theirs.refused_by_us != Some(offer.session) {
                theirs.refused_by_us = Some(offer.session);
                self.send_soon(ctx);
            }
            return;
        }
        let key = SlotKey {
            direction: Direction::Out,
            slot: offer.slot,
        };
        if let Some(state) = self.slots.get_mut(key) {
            // The peer has given the number to new SAs, so it does not hold the old ones, and
            // packets on them are lost already.
            if !state.is_released() {
                state.release();
                self.changed = true;
            }
            return;
        }
        // Packets on a slot that was in use may not have left this host yet.
        let (sends_in, now, drain) = (self.transmit, ctx.now, ctx.settings.drain);
        let drained = |state: &SlotState| state.idle_since.map(|idle| idle + drain);
        let room = self.slots.make_room(Direction::Out, |state| {
            Some(state.key.slot) == sends_in || drained(state).is_none_or(|at| at > now)
        });
        if !room {
            self.changed = true;
            let next = self
                .slots
                .in_direction(Direction::Out)
                .filter_map(drained)
                .min();
            if let Some(at) = next.filter(|at| *at > now) {
                self.wake(at);
            }
            return;
        }
        if let Err(at) = self.budget.spend(ctx.settings, ctx.now) {
            self.wake(at);
            return;
        }
        let Some((secret, public, _)) = self.pair_secret(name, ctx) else {
            return;
        };
        let sa_name = SaName {
            cluster: ctx.cluster,
            epoch: name,
            sender: Side {
                node: ctx.node,
                generation: ctx.generation,
                public: our_public,
            },
            receiver: Side {
                node,
                generation,
                public,
            },
            session: offer.session,
            slot: offer.slot,
            lane: FIRST_LANE,
        };
        let keys = keys(secret, sa_name, offer.lanes);
        if let Some(epoch) = ctx.epochs.live.get_mut(&name)
            && let Some(material) = &mut epoch.material
        {
            material.last_used_staging.insert(self.index, use_of);
        }
        self.push(Direction::Out, sa_name, keys, ctx);
    }

    /// The pair secret, the peer's public key, and the number of lanes from the peer.
    fn pair_secret(
        &self,
        name: EpochName,
        ctx: &Context<'_>,
    ) -> Option<(&PairSecret, crate::key::schedule::PublicKey, u8)> {
        let theirs = self.theirs.iter().find(|theirs| theirs.epoch == name)?;
        let lanes = theirs.lanes.max(ctx.inbound_lanes);
        Some((theirs.secret.as_ref()?, theirs.public, lanes))
    }

    fn push(
        &mut self,
        direction: Direction,
        name: SaName,
        keys: Vec<KeyMaterial>,
        ctx: &mut Context<'_>,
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
            order: ctx.count(),
            progress: SlotProgress::New(keys),
            since: ctx.now,
            idle_since: (direction == Direction::Out).then_some(ctx.now),
            expires: None,
        });
        self.changed = true;
        self.outbox.news |= direction == Direction::Out;
    }

    /// Chooses the slot in which this node sends: one of the active epoch before a staged before a
    /// retiring one, and in each epoch the newest that is installed. If there is none, traffic
    /// stays in its slot until [`Self::retire`] drops that.
    fn choose(&mut self, ctx: &mut Context<'_>) {
        let sends = self.transmit.and_then(|slot| self.outbound(slot));
        if !ctx.epochs.is_synced && sends.is_some_and(SlotState::is_ready) {
            // The log was not read yet, and the earlier agent that chose the slot had read it.
            return;
        }
        let ahead = self.their_transmit.map(|(_, epoch)| epoch);
        let best = self
            .slots
            .in_direction(Direction::Out)
            .filter(|state| state.is_ready())
            .filter_map(|state| {
                let role = match ctx.epochs.role(state.epoch, state.name) {
                    // The peer sends in this epoch already, so the log of one of the two nodes is
                    // behind.
                    Some(EpochRole::Staged) if ahead == Some(state.epoch) => {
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
        self.changed = true;
        self.outbox.news = true;
        if before == self.transmit_epoch() {
            // Without this message the peer would keep the replaced SAs until the epoch retires.
            self.send_soon(ctx);
        }
    }

    fn transmit_epoch(&self) -> Option<Epoch> {
        Some(self.outbound(self.transmit?)?.epoch)
    }

    /// Drops slots that were replaced or whose epoch has retired, once they are unused or their
    /// time is over. Returns whether it dropped any.
    fn retire(&mut self, ctx: &mut Context<'_>) -> bool {
        let (drain, linger, overtime) = (
            ctx.settings.drain,
            ctx.settings.linger,
            ctx.settings.transmit_grace,
        );
        // Whether the epoch of each slot is live, and whether a newer slot of that epoch is
        // installed.
        let fate: Vec<_> = self
            .slots
            .iter()
            .map(|state| {
                let live = ctx.epochs.role(state.epoch, state.name).is_some();
                let replaced = self.slots.in_direction(state.key.direction).any(|newer| {
                    newer.order > state.order && newer.epoch == state.epoch && newer.is_ready()
                });
                (live, replaced)
            })
            .collect();
        let mut wake = None;
        let mut changed = false;
        for (state, (live, replaced)) in self.slots.iter_mut().zip(fate) {
            if state.is_released() || (live && !replaced) {
                continue;
            }
            if !live && state.expires.is_none() {
                state.expires = Some(match state.key.direction {
                    Direction::In => ctx.now + linger,
                    Direction::Out => ctx.now + overtime,
                });
            }
            let unused = !live && !state.is_ready();
            let drained = state.idle_since.map(|idle| idle + drain);
            let end = [drained, state.expires].into_iter().flatten().min();
            if unused || end.is_some_and(|end| end <= ctx.now) {
                state.release();
                changed = true;
            } else if let Some(end) = end {
                wake = Some(wake.map_or(end, |set: Instant| set.min(end)));
            }
        }
        self.changed |= changed;
        if let Some(at) = wake {
            self.wake(at);
        }
        changed
    }
}

const FIRST_LANE: Lane = match Lane::new(0) {
    Ok(lane) => lane,
    Err(_) => panic!("lane 0 exists"),
};

fn keys(secret: &PairSecret, name: SaName, lanes: u8) -> Vec<KeyMaterial> {
    (0..lanes)
        .map(|lane| {
            let lane = Lane::new(lane).expect("lanes are checked where they are read");
            secret.key(&SaName { lane, ..name })
        })
        .collect()
}
