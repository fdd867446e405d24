//! Starts the replacement of one peer's SAs within an epoch, which needs no manager.

use std::time::Duration;

use super::{PeerContext, PeerRotation};
use crate::{
    sa::{Direction, SlotKey},
    settings::RotationSettings,
};

/// Minimum time between two replacements on suspicion, which anyone on the underlay can cause.
const SUSPICION_INTERVAL: Duration = Duration::from_secs(60);

impl PeerRotation {
    /// Replaces the SAs of a key slot without packet loss. A receiver offers new SAs. A sender
    /// rejects the current offer, which makes the receiver do so.
    pub fn request_replacement(&mut self, key: SlotKey) {
        if let Some(state) = self.slots.get_mut(key) {
            state.needs_replacement = true;
        }
    }

    /// Replaces the inbound SAs with a set that has all lanes, or the usual number again.
    pub fn set_busy(&mut self, is_busy: bool) {
        self.is_busy = is_busy;
        for state in self.slots.in_direction_mut(Direction::In) {
            state.needs_replacement |= (state.lanes == RotationSettings::MAX_LANES) != is_busy;
        }
    }

    /// Releases all outbound SAs without draining them. The peer's offers are discarded too, because
    /// this node may have used them.
    pub fn release_outbound(&mut self) {
        for state in self.slots.in_direction_mut(Direction::Out) {
            state.release();
        }
        for remote in &mut self.peer_epochs {
            remote.offer = None;
        }
        self.sas_changed = true;
    }

    /// Discards the state that depends on this node's previous generation and ephemeral keys.
    pub fn handle_new_local_keys(&mut self, ctx: &PeerContext<'_>) {
        for remote in &mut self.peer_epochs {
            (remote.secret, remote.rejected_locally) = (None, None);
        }
        self.peer_knows_generation = false;
        if !self.removed {
            self.send_soon(ctx);
        }
    }

    /// Replaces SAs whose sender appears to repeat sequence numbers.
    pub fn suspect_regression(&mut self, key: SlotKey, ctx: &PeerContext<'_>) {
        if (self.suspected_at).is_none_or(|at| ctx.now.since(at) >= SUSPICION_INTERVAL) {
            self.suspected_at = Some(ctx.now);
            self.request_replacement(key);
        }
    }
}
