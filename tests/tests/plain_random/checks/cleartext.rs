//! Checks that the underlay carried the containers' traffic only in encrypted form.

use anyhow::{Result, ensure};
use overlay_tests::{ensure_invariant, lab::wire::Capture};

use crate::plain_random::container::MARKER;

/// Stopping the capture also checks that no nonce repeats.
pub fn check(capture: Capture) -> Result<()> {
    let frames = capture.stop()?;
    let leaked = frames.count_containing(MARKER);
    ensure_invariant!(leaked == 0, "{leaked} frames contain cleartext");
    ensure!(frames.esp_count() > 0, "the capture contains no ESP");
    frames.check_complete().map(drop)
}
