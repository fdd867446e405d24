//! Path MTU discovery with probes of different sizes.

use std::time::Duration;

use overlay_primitives::time::Instant;

use super::{REPLY_TIMEOUT, SMALL_PROBE_SIZE};

/// The number of lost probes of one size after which that size counts as too large for the path.
const LOSSES_UNTIL_TOO_LARGE: u8 = 3;
/// The precision of path MTU discovery in bytes.
const MTU_SEARCH_PRECISION: u32 = 8;
/// The interval at which path MTU discovery is repeated, because the underlay path can change.
const MTU_RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A binary search for the path MTU.
#[derive(Debug, Clone, Copy)]
pub struct MtuSearch {
    pub endpoint_mtu: u32,
    /// The largest probe size that got a reply. With `smallest_lost`, it bounds the search range.
    largest_ok: u32,
    smallest_lost: u32,
    /// The number of lost probes of the size that is currently being tried.
    losses: u8,
    next_probe_at: Instant,
    pub found: Option<u32>,
}

impl MtuSearch {
    pub const fn new(now: Instant, endpoint_mtu: u32) -> Self {
        Self {
            endpoint_mtu,
            largest_ok: SMALL_PROBE_SIZE,
            smallest_lost: endpoint_mtu + 1,
            losses: 0,
            next_probe_at: now,
            found: None,
        }
    }

    /// Returns the probe size to try next. The full endpoint MTU is tried first, because it usually
    /// works.
    const fn probe_size(&self) -> u32 {
        if self.smallest_lost > self.endpoint_mtu {
            self.endpoint_mtu
        } else {
            self.largest_ok + (self.smallest_lost - self.largest_ok) / 2
        }
    }

    /// Returns whether the next probe has low priority, its due time, and its size.
    pub fn next_probe(&self) -> (bool, Instant, u32) {
        // Rechecks of paths with the full MTU have low priority, because in a large cluster some of
        // them are always due.
        let can_wait = self.found == Some(self.endpoint_mtu)
            && self.losses == 0
            && self.smallest_lost > self.endpoint_mtu;
        (can_wait, self.next_probe_at, self.probe_size())
    }

    /// Waits for the reply or the timeout, which determines the next size to try.
    pub fn on_sent(&mut self, now: Instant) {
        self.next_probe_at = now + REPLY_TIMEOUT;
    }

    pub fn on_reply(&mut self, now: Instant, size: u32) {
        self.next_probe_at = now;
        if size > self.largest_ok && size < self.smallest_lost {
            self.largest_ok = size;
            self.finish_step(now);
        }
    }

    pub fn on_timeout(&mut self, now: Instant, size: u32) {
        if size != self.probe_size() {
            return;
        }
        self.losses += 1;
        if self.losses >= LOSSES_UNTIL_TOO_LARGE {
            self.smallest_lost = size;
            self.finish_step(now);
        }
    }

    fn finish_step(&mut self, now: Instant) {
        self.losses = 0;
        let fits_endpoint_mtu = self.largest_ok >= self.endpoint_mtu;
        if fits_endpoint_mtu || self.smallest_lost - self.largest_ok <= MTU_SEARCH_PRECISION {
            self.found = Some(self.largest_ok);
            self.next_probe_at = now + MTU_RECHECK_INTERVAL;
            (self.largest_ok, self.smallest_lost) = (SMALL_PROBE_SIZE, self.endpoint_mtu + 1);
        }
    }
}
