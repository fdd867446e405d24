//! Decides when one peer's old SAs are removed.
//!
//! A retired epoch alone removes no SA that may carry traffic, because the peer's agent may be down
//! while its kernel keeps forwarding. This is safe: a pair's keys depend on its own X25519 exchange,
//! so a node that knows the epoch's secrets cannot derive them.

use overlay_primitives::time::Instant;

use super::{PeerContext, PeerRotation};
use crate::{sa::Direction, slots::SlotState};

impl PeerRotation {
    /// Releases the key slots that were replaced or whose epoch has retired, once they have drained.
    /// The slot for transmitting is never idle, so it stays.
    pub(super) fn retire_slots(&mut self, ctx: &PeerContext<'_>) {
        let is_replaced = |state: &SlotState| {
            self.slots.in_direction(state.key.direction).any(|newer| {
                newer.order > state.order && newer.epoch == state.epoch && newer.is_ready()
            })
        };
        let replaced: Vec<_> = self.slots.iter().map(is_replaced).collect();
        let mut deadlines = Vec::new();
        for (state, is_replaced) in self.slots.iter_mut().zip(replaced) {
            if state.is_released() {
                continue;
            }
            let is_retired = is_retired(state, ctx);
            if is_retired {
                let overdue_at = ctx.now + ctx.settings.overdue_after;
                let overdue_at = *state.overdue_at.get_or_insert(overdue_at);
                state.is_overdue = overdue_at <= ctx.now;
                deadlines.push(overdue_at);
            } else if ctx.epochs.is_synced {
                (state.overdue_at, state.is_overdue) = (None, false);
            }
            if !is_retired && !is_replaced {
                continue;
            }
            let drained = state.idle_since.map(|idle| idle + ctx.settings.drain);
            if (is_retired && !state.is_ready()) || drained.is_some_and(|at| at <= ctx.now) {
                state.release();
                self.sas_changed = true;
            }
            deadlines.extend(drained);
        }
        self.schedule_earliest(deadlines, ctx.now);
    }

    /// Requests the replacement of the key slots that have reached half of the maximum age, and
    /// releases those that have reached all of it.
    ///
    /// The kernel enforces the same limit, except on the SAs that release 0.6 has installed.
    pub(super) fn limit_ages(&mut self, ctx: &PeerContext<'_>) {
        let max_age = ctx.settings.max_age;
        let mut deadlines = Vec::new();
        for state in self.slots.iter_mut().filter(|state| !state.is_released()) {
            let (replace_at, release_at) = (state.created + max_age / 2, state.created + max_age);
            state.needs_replacement |= replace_at <= ctx.now;
            if release_at <= ctx.now {
                state.release();
                self.sas_changed = true;
            }
            deadlines.extend([replace_at, release_at]);
        }
        self.schedule_earliest(deadlines, ctx.now);
    }

    fn schedule_earliest(&mut self, deadlines: Vec<Instant>, now: Instant) {
        if let Some(at) = deadlines.into_iter().filter(|at| *at > now).min() {
            self.schedule_reconcile(at);
        }
    }

    /// Asks the peer for its state while it may transmit with SAs of a retired epoch. A sender does
    /// not report the removal of such SAs by itself, but it replies to every new acknowledgement.
    pub(super) fn query_retired_slots(&mut self, ctx: &PeerContext<'_>) {
        let is_awaited = |state: &SlotState| state.may_be_in_use() && is_retired(state, ctx);
        if !self.slots.in_direction(Direction::In).any(is_awaited) {
            self.next_query = None;
            return;
        }
        // One exchange informs both nodes, so the node with the higher index waits longer.
        let turn = if ctx.index < self.index { 1 } else { 3 };
        let first = ctx.settings.drain + ctx.settings.resend * turn;
        let (mut at, mut delay) = self.next_query.unwrap_or((ctx.now + first, first));
        if at <= ctx.now {
            at = ctx.now + delay;
            delay = (delay * 2).min(ctx.settings.resend_max);
            // A message that is already scheduled has the same effect, and keeps its backoff.
            if self.outbox.send_at.is_none() {
                self.send_soon(ctx);
            }
        }
        self.next_query = Some((at, delay));
        self.schedule_reconcile(at);
    }

    /// Returns whether traffic in either direction depends on overdue SAs.
    pub fn is_overdue(&self) -> bool {
        let mut slots = self.slots.iter();
        slots.any(|state| state.is_overdue && state.may_be_in_use())
    }
}

fn is_retired(state: &SlotState, ctx: &PeerContext<'_>) -> bool {
    ctx.epochs.role(state.epoch, state.name).is_none()
}
