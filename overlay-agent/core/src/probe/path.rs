//! What the probes of one path have shown.

use std::time::Duration;

use super::REPLY_TIMEOUT;
use crate::time::Instant;

/// Bytes of a small probe: IPv4 and ICMP headers, and eight of data.
pub const SMALL_PROBE_SIZE: u32 = 20 + 8 + 8;

/// From the first look at a path to its first probe: the peer makes its endpoint, too.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(3);
/// Between probes that are answered.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Between probes that are not.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Between probes of a path that is known to be blocked.
const BLOCKED_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A path is blocked if so many probes in a row were not answered, over so long a time: agents restart, and gossip
/// needs a while to tell that a host is down.
const MISSES_UNTIL_BLOCKED: u32 = 5;
const MIN_OUTAGE_UNTIL_BLOCKED: Duration = Duration::from_secs(14);
/// What is due so soon is done now: ticks come a little early or late, and the next one is a second away.
pub const TICK_TOLERANCE: Duration = Duration::from_millis(500);

/// Losses of one size until packets of that size count as too large.
const LOSSES_UNTIL_TOO_LARGE: u8 = 3;
/// The largest packet is found to within so many bytes.
const MTU_SEARCH_PRECISION: u32 = 8;
/// Until the largest packet is sent again: paths change.
const MTU_RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Most probes that the loss is of.
const LOSS_WINDOW: u32 = 16;

/// How much a probe matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// Something seems to be wrong, and is not sure yet. The fewer probes it needs to be sure, the sooner.
    Suspect {
        needs: u32,
    },
    /// Nothing is known yet.
    New,
    Regular,
}

/// What is known of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathReport {
    /// Whether the peer answers; `None` if that is not known yet.
    pub reachable: Option<bool>,
    /// Of the latest probes, those that were not answered, in percent; `None` before the first.
    pub loss: Option<u8>,
    /// Of the latest answer.
    pub latency: Option<Duration>,
    /// The largest packet that came back, in bytes; `None` before that is known.
    pub mtu: Option<u32>,
    /// The largest packet that containers send.
    pub endpoint_mtu: u32,
}

impl PathReport {
    /// The largest packet that comes through, if that is smaller than those of containers.
    pub fn reduced_mtu(&self) -> Option<u32> {
        self.mtu.filter(|mtu| *mtu < self.endpoint_mtu)
    }
}

/// The search for the largest packet that comes back.
#[derive(Debug, Clone, Copy)]
struct MtuSearch {
    endpoint_mtu: u32,
    /// The largest that came back, and the smallest that did not.
    largest_ok: u32,
    smallest_lost: u32,
    /// Losses of the size that is tried.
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

    /// The largest first: it mostly comes through.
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

/// A path and its probes.
#[derive(Debug, Clone, Copy)]
pub struct PathState {
    next_probe_at: Instant,
    /// When the first probe was sent that was not answered, and how many since.
    outage: Option<(Instant, u32)>,
    suspect: bool,
    reachable: Option<bool>,
    latency: Option<Duration>,
    /// One bit for each of the latest probes, set if it was lost.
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

    /// Takes the size of the largest packets of containers.
    pub fn set_endpoint_mtu(&mut self, now: Instant, mtu: u32) {
        if self.mtu_search.endpoint_mtu != mtu {
            self.mtu_search = MtuSearch::new(now, mtu);
        }
    }

    pub const fn next_probe_at(&self) -> Instant {
        self.next_probe_at
    }

    /// `None` if no probe is due.
    pub fn urgency(&self, now: Instant) -> Option<Urgency> {
        (self.next_probe_at <= now + TICK_TOLERANCE).then_some(match self.reachable {
            Some(false) => Urgency::Regular,
            _ if self.outage.is_some() || self.suspect => {
                let missed = self.outage.map_or(0, |(_, missed)| missed);
                Urgency::Suspect {
                    needs: MISSES_UNTIL_BLOCKED.saturating_sub(missed),
                }
            }
            None => Urgency::New,
            Some(true) => Urgency::Regular,
        })
    }

    /// A larger probe that is due: whether it can wait for others, since when, and its size. There is none while small
    /// ones are lost.
    pub fn due_mtu_probe(&self, now: Instant) -> Option<(bool, Instant, u32)> {
        let is_reachable = self.reachable == Some(true) && self.outage.is_none();
        let search = &self.mtu_search;
        // In a large cluster the paths that were wide are due at all times.
        let can_wait = search.found == Some(search.endpoint_mtu)
            && search.losses == 0
            && search.smallest_lost > search.endpoint_mtu;
        (is_reachable && search.next_probe_at <= now + TICK_TOLERANCE)
            .then(|| (can_wait, search.next_probe_at, search.probe_size()))
    }

    /// Containers send, and nothing comes back.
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
            // The answer decides what is tried next.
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

    /// An answer to a probe that was given up.
    pub fn mark_reachable(&mut self, now: Instant) {
        self.outage = None;
        self.reachable = Some(true);
        self.next_probe_at = now + PROBE_INTERVAL;
    }

    pub fn on_timeout(&mut self, now: Instant, sent_at: Instant, size: u32) {
        if size != SMALL_PROBE_SIZE {
            // If the path is silent altogether, the size is not why.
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

    pub fn outage_start(&self) -> Option<Instant> {
        self.outage.map(|(since, _)| since)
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
