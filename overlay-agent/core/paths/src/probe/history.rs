//! The results of the small probes on one path: reachability, loss and latency.
//!
//! A path's probe rate varies from five per second to one in several minutes. Outages are therefore
//! measured in time as well as in probes.

use std::time::Duration;

use overlay_primitives::time::Instant;

use super::TICK_TOLERANCE;

/// Lost probes count as separate misses of an outage if they were sent at least this far apart.
pub const MISS_INTERVAL: Duration = Duration::from_secs(3);
/// A path counts as blocked after this many consecutive misses, provided that they span at least
/// [`MIN_OUTAGE_UNTIL_BLOCKED`]. The delay tolerates agent restarts, and gives gossip time to detect
/// a host that is down.
pub const MISSES_UNTIL_BLOCKED: u32 = 5;
const MIN_OUTAGE_UNTIL_BLOCKED: Duration = Duration::from_secs(14);
/// The number of recent probes over which the loss rate is calculated.
const LOSS_WINDOW: u32 = u16::BITS;
/// The number of recent replies over which the median latency is calculated.
const LATENCY_WINDOW: usize = 5;

/// A run of lost probes without a reply in between.
#[derive(Debug, Clone, Copy)]
pub struct Outage {
    /// When the first lost probe was sent.
    pub since: Instant,
    pub misses: u32,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct History {
    /// Whether the peer replies to probes, or `None` if that is not known yet.
    pub reachable: Option<bool>,
    pub outage: Option<Outage>,
    /// The number of probes sent since the latest reply.
    pub unanswered: u32,
    /// A lost probe is ignored if it was sent before this time, because the peer may not have had its
    /// probe endpoint yet.
    judged_from: Instant,
    /// A lost probe adds to the outage only if it was sent at or after this time.
    next_miss_from: Instant,
    /// A bit for each of the latest `sample_count` results, which is set if the probe was lost.
    lost: u16,
    sample_count: u32,
    /// The latest round-trip times in microseconds, newest first.
    round_trips: [Option<u32>; LATENCY_WINDOW],
}

impl History {
    /// Creates an empty history that ignores the loss of probes sent before `judged_from`.
    pub fn new(judged_from: Instant) -> Self {
        Self {
            judged_from,
            ..Self::default()
        }
    }

    pub const fn on_sent(&mut self) {
        self.unanswered = self.unanswered.saturating_add(1);
    }

    /// Records the reply to a small probe. `is_late` is whether the probe has already timed out.
    pub fn record_round_trip(&mut self, now: Instant, sent_at: Instant, is_late: bool) {
        self.round_trips.rotate_right(1);
        self.round_trips[0] = u32::try_from(now.since(sent_at).as_micros()).ok();
        match is_late {
            // Take back the most recent loss.
            true if self.is_judged(sent_at) => self.lost &= self.lost.wrapping_sub(1),
            _ => self.record_sample(false),
        }
    }

    /// Ends the current outage, after the reply to a probe of any size.
    pub fn mark_reachable(&mut self, now: Instant) {
        (self.reachable, self.outage, self.unanswered) = (Some(true), None, 0);
        self.next_miss_from = now;
    }

    /// Records the loss of a small probe. Returns the outage's number of misses if it has grown.
    pub fn on_timeout(&mut self, now: Instant, sent_at: Instant) -> Option<u32> {
        if !self.is_judged(sent_at) {
            return None;
        }
        self.record_sample(true);
        if sent_at < self.next_miss_from {
            return None;
        }
        self.next_miss_from = sent_at + (MISS_INTERVAL - TICK_TOLERANCE);
        let outage = self.outage.get_or_insert(Outage {
            since: sent_at,
            misses: 0,
        });
        outage.misses += 1;
        if outage.misses >= MISSES_UNTIL_BLOCKED
            && now.since(outage.since) + TICK_TOLERANCE >= MIN_OUTAGE_UNTIL_BLOCKED
        {
            self.reachable = Some(false);
        }
        Some(outage.misses)
    }

    /// Discards the current outage and its lost probes. Returns whether there was an outage.
    pub fn forget_outage(&mut self, now: Instant) -> bool {
        let had_outage = self.outage.take().is_some();
        if had_outage {
            self.reachable = self.reachable.filter(|is_reachable| *is_reachable);
            (self.lost, self.sample_count, self.unanswered) = (0, 0, 0);
            self.next_miss_from = now;
        }
        had_outage
    }

    /// Ignores the loss of the probes that are sent before `until`.
    pub const fn suspend_judgement(&mut self, until: Instant) {
        self.judged_from = until;
    }

    /// Whether the loss of a probe that was sent at `sent_at` counts.
    pub fn is_judged(&self, sent_at: Instant) -> bool {
        sent_at + TICK_TOLERANCE >= self.judged_from
    }

    fn record_sample(&mut self, lost: bool) {
        self.lost = self.lost << 1 | u16::from(lost);
        self.sample_count = (self.sample_count + 1).min(LOSS_WINDOW);
    }

    /// Returns the loss in percent. The latest `overdue` probes count as lost even if they have not
    /// timed out yet.
    pub fn loss(&self, overdue: u32) -> Option<u8> {
        let overdue = overdue.min(LOSS_WINDOW);
        let lost = u32::from(self.lost) | ((1 << overdue) - 1);
        let percent = (lost.count_ones() * 100).checked_div(self.sample_count.max(overdue))?;
        u8::try_from(percent).ok()
    }

    pub fn latest_latency(&self) -> Option<Duration> {
        self.round_trips[0].map(|micros| Duration::from_micros(micros.into()))
    }

    pub fn median_latency(&self) -> Option<Duration> {
        let mut sorted: Vec<u32> = self.round_trips.into_iter().flatten().collect();
        sorted.sort_unstable();
        Some(Duration::from_micros(
            (*sorted.get(sorted.len() / 2)?).into(),
        ))
    }
}
