//! The probe state of a single path: reachability, loss, latency and path MTU discovery.

use std::time::Duration;

use overlay_primitives::time::Instant;

use super::REPLY_TIMEOUT;

/// The size of a small (reachability) probe: the IPv4 and ICMP headers plus eight bytes of data.
pub const SMALL_PROBE_SIZE: u32 = 20 + 8 + 8;

/// The delay before a new path is first probed, which gives the peer time to create its probe
/// endpoint.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(3);
/// The probe interval while the peer is replying.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The probe interval after a probe got no reply.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// The probe interval for a path that is known to be blocked.
const BLOCKED_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A path counts as blocked after this many consecutive lost probes, provided that they span at
/// least [`MIN_OUTAGE_UNTIL_BLOCKED`]. The delay tolerates agent restarts, and gives gossip time to
/// detect a host that is down.
const MISSES_UNTIL_BLOCKED: u32 = 5;
/// Minimum duration of an outage before the path counts as blocked.
const MIN_OUTAGE_UNTIL_BLOCKED: Duration = Duration::from_secs(14);
/// An event that is due within this time is handled in the current tick. Ticks can be slightly
/// early or late, and the next tick is a full second later.
pub const TICK_TOLERANCE: Duration = Duration::from_millis(500);

/// The number of lost probes of one size after which that size counts as too large for the path.
const LOSSES_UNTIL_TOO_LARGE: u8 = 3;
/// The precision of path MTU discovery in bytes.
const MTU_SEARCH_PRECISION: u32 = 8;
/// The interval at which path MTU discovery is repeated, because the underlay path can change.
const MTU_RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The number of recent probes over which the loss rate is calculated.
const LOSS_WINDOW: u32 = 16;

/// The priority of a due probe. Smaller values are sent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The path may be blocked. `needs` is the number of further lost probes that would confirm
    /// this. The paths with the smallest number are probed first.
    Suspect {
        misses_left: u32,
    },
    /// The path has no probe result yet.
    New,
    Regular,
}

/// The probe results for one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathReport {
    /// Whether the peer replies to probes, or `None` if that is not known yet.
    pub reachable: Option<bool>,
    /// The percentage of recent probes that got no reply, or `None` before the first result.
    pub loss: Option<u8>,
    /// The round-trip time of the most recent small probe that got a reply.
    pub latency: Option<Duration>,
    /// The discovered path MTU: the largest probe that got a reply, in bytes. `None` until the
    /// first search finishes.
    pub mtu: Option<u32>,
    /// The MTU of the containers' interfaces in bytes.
    pub endpoint_mtu: u32,
}

impl PathReport {
    /// Returns the discovered path MTU if it is smaller than the containers' MTU.
    pub fn reduced_mtu(&self) -> Option<u32> {
        self.mtu.filter(|mtu| *mtu < self.endpoint_mtu)
    }
}

/// A binary search for the path MTU.
#[derive(Debug, Clone, Copy)]
struct MtuSearch {
    endpoint_mtu: u32,
    /// The largest probe size that got a reply. With `smallest_lost`, it bounds the search range.
    largest_ok: u32,
    smallest_lost: u32,
    /// The number of lost probes of the size that is currently being tried.
    losses: u8,
    next_probe_at: Instant,
    found: Option<u32>,
}

impl MtuSearch {
    const fn new(now: Instant, endpoint_mtu: u32) -> Self {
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

    fn on_reply(&mut self, now: Instant, size: u32) {
        if size > self.largest_ok && size < self.smallest_lost {
            self.largest_ok = size;
            self.finish_step(now);
        }
    }

    fn on_timeout(&mut self, now: Instant, size: u32) {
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

/// The probe schedule and results of one path.
#[derive(Debug, Clone, Copy)]
pub struct PathState {
    next_probe_at: Instant,
    /// If the most recent probes were lost: when the first of them was sent, and how many there
    /// are.
    outage: Option<(Instant, u32)>,
    suspect: bool,
    reachable: Option<bool>,
    latency: Option<Duration>,
    /// A bit mask of the recent probes. A bit is set if the probe was lost.
    lost: u16,
    sample_count: u32,
    mtu_search: MtuSearch,
}

impl PathState {
    pub fn new(now: Instant, mtu: u32) -> Self {
        Self {
            next_probe_at: now + FIRST_PROBE_DELAY,
            outage: None,
            suspect: false,
            reachable: None,
            latency: None,
            lost: 0,
            sample_count: 0,
            mtu_search: MtuSearch::new(now, mtu),
        }
    }

    /// Sets the containers' MTU, and restarts path MTU discovery if the value has changed.
    pub fn set_endpoint_mtu(&mut self, now: Instant, mtu: u32) {
        if self.mtu_search.endpoint_mtu != mtu {
            self.mtu_search = MtuSearch::new(now, mtu);
        }
    }

    pub const fn next_probe_at(&self) -> Instant {
        self.next_probe_at
    }

    /// Returns the priority of the path's next small probe.
    pub fn urgency(&self) -> Urgency {
        match self.reachable {
            Some(false) => Urgency::Regular,
            _ if self.outage.is_some() || self.suspect => {
                let missed = self.outage.map_or(0, |(_, missed)| missed);
                Urgency::Suspect {
                    misses_left: MISSES_UNTIL_BLOCKED.saturating_sub(missed),
                }
            }
            None => Urgency::New,
            Some(true) => Urgency::Regular,
        }
    }

    /// Returns whether the next MTU probe can wait for other paths, the probe's due time, and the
    /// probe's size. Returns `None` while small probes are being lost.
    pub fn next_mtu_probe(&self) -> Option<(bool, Instant, u32)> {
        let is_reachable = self.reachable == Some(true) && self.outage.is_none();
        let search = &self.mtu_search;
        // Rechecks of paths with the full MTU have low priority, because in a large cluster some of
        // them are always due.
        let can_wait = search.found == Some(search.endpoint_mtu)
            && search.losses == 0
            && search.smallest_lost > search.endpoint_mtu;
        is_reachable.then(|| (can_wait, search.next_probe_at, search.probe_size()))
    }

    /// Probes the path immediately and with priority. Called when containers send to the peer but
    /// nothing is received from it.
    pub fn mark_suspect(&mut self, now: Instant) {
        if self.reachable == Some(true) && self.outage.is_none() && !self.suspect {
            self.suspect = true;
            self.next_probe_at = self.next_probe_at.min(now);
        }
    }

    pub fn on_sent(&mut self, now: Instant, size: u32) {
        if size == SMALL_PROBE_SIZE {
            let blocked = self.reachable == Some(false);
            self.next_probe_at = now
                + if blocked {
                    BLOCKED_PROBE_INTERVAL
                } else {
                    RETRY_INTERVAL
                };
        } else {
            // Wait for the reply or the timeout, which determines the next size to try.
            self.mtu_search.next_probe_at = now + REPLY_TIMEOUT;
        }
    }

    fn record_sample(&mut self, lost: bool) {
        self.lost = self.lost << 1 | u16::from(lost);
        self.sample_count = (self.sample_count + 1).min(LOSS_WINDOW);
    }

    pub fn on_reply(&mut self, now: Instant, sent_at: Instant, size: u32) {
        self.suspect = false;
        if size == SMALL_PROBE_SIZE {
            self.latency = Some(now.since(sent_at));
            self.record_sample(false);
        } else {
            self.mtu_search.next_probe_at = now;
            self.mtu_search.on_reply(now, size);
        }
        self.mark_reachable(now);
    }

    /// Marks the path as reachable. This is also called for a late reply to a probe that has
    /// already timed out.
    pub fn mark_reachable(&mut self, now: Instant) {
        self.outage = None;
        self.reachable = Some(true);
        self.next_probe_at = now + PROBE_INTERVAL;
    }

    pub fn on_timeout(&mut self, now: Instant, sent_at: Instant, size: u32) {
        if size != SMALL_PROBE_SIZE {
            // During an outage, a lost probe does not indicate that it was too large.
            if self.outage.is_none() {
                self.mtu_search.on_timeout(now, size);
            }
            return;
        }
        self.record_sample(true);
        let (since, misses) = self.outage.unwrap_or((sent_at, 0));
        self.outage = Some((since, misses + 1));
        if misses + 1 >= MISSES_UNTIL_BLOCKED
            && now.since(since) + TICK_TOLERANCE >= MIN_OUTAGE_UNTIL_BLOCKED
        {
            self.reachable = Some(false);
            self.suspect = false;
        }
    }

    /// Discards the current outage and its lost probes, and probes the path again.
    pub fn forget_outage(&mut self, now: Instant) {
        if self.outage.take().is_some() {
            self.reachable = self.reachable.filter(|is_reachable| *is_reachable);
            (self.lost, self.sample_count) = (0, 0);
            self.next_probe_at = now;
        }
    }

    /// Returns the number of consecutive lost probes.
    pub fn misses(&self) -> u32 {
        self.outage.map_or(0, |(_, misses)| misses)
    }

    pub fn outage_start(&self) -> Option<Instant> {
        self.outage.map(|(since, _)| since)
    }

    /// Whether the path is unreachable or has a reduced MTU.
    pub fn is_faulty(&self) -> bool {
        let search = &self.mtu_search;
        self.reachable == Some(false) || search.found.is_some_and(|mtu| mtu < search.endpoint_mtu)
    }

    pub fn report(&self) -> PathReport {
        let recent = self.lost
            & u16::MAX
                .checked_shr(LOSS_WINDOW - self.sample_count)
                .unwrap_or(0);
        let lost = recent.count_ones() * 100;
        PathReport {
            reachable: self.reachable,
            loss: lost
                .checked_div(self.sample_count)
                .and_then(|percent| u8::try_from(percent).ok()),
            latency: self.latency,
            mtu: self.mtu_search.found,
            endpoint_mtu: self.mtu_search.endpoint_mtu,
        }
    }
}
