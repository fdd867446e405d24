//! Starts the replacement of one peer's SAs within an epoch, which needs no manager.

use std::time::Duration;

use super::{PeerContext, PeerRotation};
use crate::key::rotation::sa::SlotKey;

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

    /// Replaces SAs whose sender appears to repeat sequence numbers.
    pub fn suspect_regression(&mut self, key: SlotKey, ctx: &PeerContext<'_>) {
        if (self.suspected_at).is_none_or(|at| ctx.now.since(at) >= SUSPICION_INTERVAL) {
            self.suspected_at = Some(ctx.now);
            self.request_replacement(key);
        }
    }
}
