//! The state of a single path: its position in the schedule, and its probe results.

use std::time::Duration;

use overlay_primitives::time::Instant;

use super::{
    SMALL_PROBE_SIZE, TICK_INTERVAL,
    backend::{BackendCheck, ConnectOutcome},
    history::{History, MISS_INTERVAL, MISSES_UNTIL_BLOCKED},
    mtu::{MtuPriority, MtuSearch},
};

/// The time that the peer of a new path has to create its probe endpoint.
pub const FIRST_PROBE_DELAY: Duration = Duration::from_secs(3);
/// The probe interval while the peer is replying.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The probe interval for a path that is known to be blocked.
const BLOCKED_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A watched path counts as unreachable after more than this many probes without a reply. Late
/// replies count, so a path with high latency stays reachable.
pub const MAX_UNANSWERED_WHILE_WATCHED: u32 = 4;

/// The queue in which a path waits for its next small probe. Smaller values are served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A path to backends that is closed or has missed a reply.
    SuspectBackend,
    /// A path to backends that does not wait for its turn.
    PrioritizedBackend,
    Backend,
    FailedBackend,
    /// The path may be blocked. `misses_left` further lost probes would confirm this.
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

#[derive(Debug, Clone, Copy)]
pub struct PathState {
    /// A path is closed if it has no IPsec keys. It sends no probes, and has a state only so that
    /// its health check fails.
    pub is_open: bool,
    pub next_probe_at: Instant,
    /// Whether the next probe has priority.
    is_prioritized: bool,
    pub history: History,
    /// The health check, if the path leads to service backends.
    pub backend: Option<BackendCheck>,
    pub mtu_search: MtuSearch,
}

impl PathState {
    pub fn closed(now: Instant) -> Self {
        Self {
            is_open: false,
            next_probe_at: now,
            is_prioritized: false,
            history: History::default(),
            backend: None,
            mtu_search: MtuSearch::new(now, 0, None),
        }
    }

    pub fn open(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.is_open, true) {
            self.history = History::new(now + FIRST_PROBE_DELAY);
            match &mut self.backend {
                Some(check) => check.on_opened(),
                None => self.next_probe_at = now + FIRST_PROBE_DELAY,
            }
        }
    }

    /// Discards all results except that of the health check.
    pub fn close(&mut self, now: Instant) {
        *self = Self {
            backend: self.backend,
            ..Self::closed(now)
        };
    }

    /// Starts or stops the health check of the path.
    pub fn set_has_backends(&mut self, now: Instant, has_backends: bool) {
        self.backend = has_backends.then(BackendCheck::default);
        self.next_probe_at = self.next_probe_at.min(now);
    }

    pub fn urgency(&self) -> Urgency {
        let History {
            reachable, outage, ..
        } = self.history;
        match (self.backend, reachable) {
            (Some(check), _) if check.is_suspect() || !self.is_open => Urgency::SuspectBackend,
            (Some(_), _) if self.is_prioritized => Urgency::PrioritizedBackend,
            (Some(check), _) if check.has_failed() => Urgency::FailedBackend,
            (Some(_), _) => Urgency::Backend,
            (None, Some(false)) => Urgency::Regular,
            _ if outage.is_some() || self.is_prioritized => Urgency::Suspect {
                misses_left: MISSES_UNTIL_BLOCKED.saturating_sub(outage.map_or(0, |it| it.misses)),
            },
            (None, None) => Urgency::New,
            (None, Some(true)) => Urgency::Regular,
        }
    }

    const fn is_replying(&self) -> bool {
        matches!(self.history.reachable, Some(true)) && self.history.outage.is_none()
    }

    /// Returns [the next round of MTU probes](MtuSearch::next_round), unless small probes are being
    /// lost.
    pub fn next_mtu_round(&self) -> Option<(MtuPriority, Instant)> {
        self.mtu_search.next_round().filter(|_| self.is_replying())
    }

    /// Probes the path in the next round and with priority, unless its outage is already known.
    pub fn prioritize(&mut self, now: Instant) {
        if (self.backend.is_some() || self.is_replying()) && !self.is_prioritized {
            self.is_prioritized = true;
            self.next_probe_at = self.next_probe_at.min(now);
        }
    }

    /// Starts a round of the health check. Returns whether the path has missed a reply and has not
    /// failed yet.
    pub fn start_backend_round(&mut self, now: Instant) -> bool {
        (self.next_probe_at, self.is_prioritized) = (now + TICK_INTERVAL, false);
        self.backend.as_mut().is_some_and(|check| {
            let has_missed = check.is_suspect();
            check.start_round(self.is_open);
            has_missed && !check.has_failed()
        })
    }

    pub const fn on_connect(&mut self, outcome: ConnectOutcome) {
        if let (true, Some(check)) = (self.is_open, &mut self.backend) {
            check.on_connect(outcome);
        }
    }

    /// Sets the time of the next probe, unless the rounds of the health check determine it.
    fn postpone(&mut self, until: Instant) {
        if self.backend.is_none() {
            self.next_probe_at = until;
        }
    }

    pub fn on_small_probe_sent(&mut self, now: Instant) {
        self.history.on_sent();
        self.postpone(match self.history.reachable {
            _ if self.history.outage.is_some() && !self.history.is_judged(now) => {
                now + TICK_INTERVAL
            }
            Some(false) => now + BLOCKED_PROBE_INTERVAL,
            None if !self.history.is_judged(now) => now + TICK_INTERVAL,
            _ => now + MISS_INTERVAL,
        });
    }

    /// `is_late` is whether the probe has already timed out.
    pub fn on_reply(&mut self, now: Instant, sent_at: Instant, size: u32, is_late: bool) {
        if size == SMALL_PROBE_SIZE {
            self.history.record_round_trip(now, sent_at, is_late);
            self.postpone(now + PROBE_INTERVAL);
        } else if !is_late {
            self.mtu_search.on_reply(now, sent_at, size);
        }
        self.history.mark_reachable(now);
        self.is_prioritized = false;
        self.backend = self.backend.map(|_| BackendCheck::default());
    }

    /// Returns the number of consecutive misses, if the lost probe has added to it.
    pub fn on_timeout(&mut self, now: Instant, sent_at: Instant, size: u32) -> Option<u32> {
        match size {
            SMALL_PROBE_SIZE => self.history.on_timeout(now, sent_at),
            _ => None,
        }
    }

    /// Discards the current outage and its lost probes, and probes the path again.
    pub fn forget_outage(&mut self, now: Instant) {
        if self.history.forget_outage(now) {
            (self.next_probe_at, self.is_prioritized) = (now, false);
        }
    }

    /// Probes a path with an outage every second while the peer follows the change of the route. The
    /// outage continues, so that frequent changes cannot hide it.
    pub fn on_route_changed(&mut self, now: Instant) {
        if self.history.outage.is_some() {
            self.history.suspend_judgement(now + FIRST_PROBE_DELAY);
            self.next_probe_at = self.next_probe_at.min(now);
        }
    }

    /// Whether the path is unreachable or has a reduced MTU.
    pub fn is_faulty(&self) -> bool {
        let search = &self.mtu_search;
        self.history.reachable == Some(false)
            || search.found.is_some_and(|mtu| mtu < search.endpoint_mtu)
    }

    /// Returns `None` if the path is closed.
    pub fn report(&self) -> Option<PathReport> {
        self.is_open.then(|| PathReport {
            reachable: self.history.reachable,
            loss: self.history.loss(0),
            latency: self.history.latest_latency(),
            mtu: self.mtu_search.found,
            endpoint_mtu: self.mtu_search.endpoint_mtu,
        })
    }

    /// Like [`Self::report`], but shows an outage without waiting for timeouts, and smooths the
    /// latency.
    pub fn watched_report(&self) -> Option<PathReport> {
        let mut report = self.report()?;
        report.latency = self.history.median_latency();
        if self.history.unanswered > MAX_UNANSWERED_WHILE_WATCHED {
            report.reachable = Some(false);
            report.loss = self.history.loss(self.history.unanswered);
        }
        Some(report)
    }
}
