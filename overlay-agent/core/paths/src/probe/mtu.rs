//! Path MTU discovery. A round sends probes of several sizes at once, and the largest one that gets
//! a reply determines the next round.
//!
//! The result is exact, because the peer's result determines the MSS of the segments that this node
//! must pass.

use std::time::Duration;

use overlay_dataplane::path_mtu::SAFE_MTU;
use overlay_ebpf::packet::mtu::MIN_INNER_MTU;
use overlay_primitives::time::Instant;

use super::{REPLY_TIMEOUT, TICK_TOLERANCE};

/// An estimate that is at most this many bytes too small is applied, however low it is.
const CLOSE_ESTIMATE: u32 = 8;
/// The time for which a round waits after its first reply, in case the replies are reordered.
const REORDER_WINDOW: Duration = Duration::from_millis(200);
/// The interval at which a narrow path is tested for a larger size.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which an idle path that carries the full size is tested again. Traffic causes a
/// check within seconds, so this test only keeps the status current.
const IDLE_RECHECK_INTERVAL: Duration = Duration::from_secs(1800);
/// The pause after a round in which even small probes were lost.
const OUTAGE_PAUSE: Duration = Duration::from_secs(10);
/// The number of parts into which a round divides the remaining range.
const PARTS: u32 = 6;
/// The sizes that a search tries besides those near its start. The first fits ESP in UDP on
/// Ethernet. A reply to the smallest size distinguishes a narrow path from an outage.
const COMMON_SIZES: [u32; 5] = [1408, SAFE_MTU, 1000, 500, MIN_INNER_MTU];

/// The queue in which a path waits for its next round. Smaller values are served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MtuPriority {
    /// Containers may be limited to the safe size until the round has a result.
    Limited,
    /// There is evidence that containers do not use the right size.
    Urgent,
    /// Containers may use the full size on a new path until the round has a result.
    Unmeasured,
    /// Containers use the path.
    Active,
    New,
    Routine,
}

impl MtuPriority {
    pub const ALL: [Self; 6] = [
        Self::Limited,
        Self::Urgent,
        Self::Unmeasured,
        Self::Active,
        Self::New,
        Self::Routine,
    ];
}

/// The question that a round answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Whether the full size passes. A reply to a tiny probe shows its loss without a timeout.
    First,
    /// Whether the current size still passes.
    Check,
    /// Like [`Self::Check`], and whether a larger size passes.
    Recheck,
    /// Roughly which size passes, up to the current one.
    Search,
    /// Which size passes between one that got a reply and one that was lost.
    Refine { passed: u32, lost: u32 },
}

#[derive(Debug, Clone, Copy)]
struct OpenRound {
    sent_at: Instant,
    first_reply_at: Option<Instant>,
    largest_reply: Option<u32>,
}

/// The path MTU discovery of one path.
#[derive(Debug, Clone, Copy)]
pub struct MtuSearch {
    pub endpoint_mtu: u32,
    /// The size that containers should use: a remembered, preliminary or final result.
    pub usable: Option<u32>,
    /// The result of the last complete search.
    pub found: Option<u32>,
    step: Step,
    round: Option<OpenRound>,
    next_round: (MtuPriority, Instant),
    recheck_at: Instant,
}

impl MtuSearch {
    /// `remembered` is the size that passed when the path last had its current route.
    pub fn new(now: Instant, endpoint_mtu: u32, remembered: Option<u32>) -> Self {
        Self {
            endpoint_mtu,
            usable: remembered.map(|it| it.min(endpoint_mtu)),
            found: None,
            step: Step::Recheck,
            round: None,
            next_round: (MtuPriority::New, now),
            recheck_at: now,
        }
    }

    /// Like [`Self::new`], for a path that is limited to the safe size until it has a result.
    pub fn from_safe_size(now: Instant, endpoint_mtu: u32) -> Self {
        Self {
            step: Step::Search,
            next_round: (MtuPriority::Limited, now),
            ..Self::new(now, endpoint_mtu, None)
        }
    }

    /// Like [`Self::new`], for a path that carries the full size until it has a result.
    pub fn from_full_size(now: Instant, endpoint_mtu: u32) -> Self {
        Self {
            step: Step::First,
            next_round: (MtuPriority::Unmeasured, now),
            ..Self::new(now, endpoint_mtu, None)
        }
    }

    /// Whether no measurement is in progress.
    pub const fn awaits_routine_round(&self) -> bool {
        self.round.is_none() && matches!(self.step, Step::Recheck)
    }

    /// Returns the priority and the due time of the next round, unless a round is open.
    pub fn next_round(&self) -> Option<(MtuPriority, Instant)> {
        self.round.is_none().then_some(self.next_round)
    }

    /// Returns the sizes of the open or next round, in descending order.
    pub fn sizes(&self) -> Vec<u32> {
        let current = self.usable.unwrap_or(self.endpoint_mtu);
        let mut sizes = match self.step {
            Step::First => vec![current, MIN_INNER_MTU],
            Step::Check => vec![current],
            Step::Recheck => {
                let larger = self.endpoint_mtu.min(current + 1);
                vec![self.endpoint_mtu, larger, current]
            }
            Step::Search => {
                // PPPoE takes 8 bytes, and most tunnels take up to 48.
                let near = [0, 8, 48].map(|less| current.saturating_sub(less));
                let all = near.into_iter().chain(COMMON_SIZES);
                all.filter(|it| (MIN_INNER_MTU..=current).contains(it))
                    .collect()
            }
            Step::Refine { passed, lost } => {
                // ESP pads to four bytes, so the sizes in between are tried last.
                let stride = match (lost - passed).div_ceil(PARTS) {
                    1 => 1,
                    stride => stride.next_multiple_of(4),
                };
                let all = (0..=PARTS).map(|part| lost.min(passed + part * stride));
                all.chain([lost.max(current)]).collect()
            }
        };
        sizes.sort_unstable();
        sizes.dedup();
        sizes.reverse();
        if self.is_searching() && sizes.first() == Some(&current) {
            // A second probe of the current size keeps random loss from lowering the MTU.
            sizes.insert(0, current);
        }
        sizes
    }

    const fn is_searching(&self) -> bool {
        matches!(self.step, Step::Search | Step::Refine { .. })
    }

    /// Requests a check, because containers use the path. `priority` is that of the evidence.
    pub fn on_traffic(&mut self, now: Instant, priority: MtuPriority) {
        if self.round.is_some() {
            return;
        }
        if self.step == Step::Recheck && now < self.recheck_at {
            self.step = Step::Check;
        }
        let priority = match self.step {
            Step::Search => MtuPriority::Urgent,
            _ => priority,
        };
        let (known, due) = self.next_round;
        self.next_round = (priority.min(known), due.min(now));
    }

    pub const fn start_round(&mut self, now: Instant) {
        self.round = Some(OpenRound {
            sent_at: now,
            first_reply_at: None,
            largest_reply: None,
        });
    }

    pub fn on_reply(&mut self, now: Instant, sent_at: Instant, size: u32) {
        let Some(round) = self.round.as_mut().filter(|it| sent_at >= it.sent_at) else {
            return;
        };
        round.first_reply_at = round.first_reply_at.or(Some(now));
        round.largest_reply = round.largest_reply.max(Some(size));
        if self.sizes().first() == Some(&size) {
            self.round = None;
            self.on_result(now, size);
        }
    }

    /// Ends the open round if it has a reply or has timed out. The larger probes were sent first,
    /// so they would have returned before that reply. Returns whether the round is still open.
    pub fn advance(&mut self, now: Instant) -> bool {
        let Some(round) = self.round else {
            return false;
        };
        let first_reply_age = round.first_reply_at.map(|at| now.since(at));
        match (round.largest_reply, self.step) {
            // The search tries the full size again, so reordered replies do no harm here.
            (Some(_), Step::First) => {
                (self.step, self.next_round) = (Step::Search, (MtuPriority::Unmeasured, now));
            }
            _ if first_reply_age.is_some_and(|age| age < REORDER_WINDOW) => return true,
            (Some(passed), _) => self.on_result(now, passed),
            _ if now.since(round.sent_at) + TICK_TOLERANCE < REPLY_TIMEOUT => return true,
            (None, Step::First | Step::Check | Step::Recheck) => {
                (self.step, self.next_round) = (Step::Search, (MtuPriority::Urgent, now));
            }
            (None, Step::Search | Step::Refine { .. }) => {
                self.step = Step::Recheck;
                self.next_round = (MtuPriority::New, now + OUTAGE_PAUSE);
            }
        }
        self.round = None;
        false
    }

    fn on_result(&mut self, now: Instant, passed: u32) {
        let lost = self.sizes().into_iter().rfind(|size| *size > passed);
        // Congestion can drop all large probes of a round, so lowering a known size takes two rounds.
        let is_unconfirmed = self.step == Step::Search && self.usable.is_some();
        if let Some(lost) = lost.filter(|lost| is_unconfirmed || lost - passed > 1) {
            // Containers cache a limit for minutes, so a very low estimate waits for a better one.
            if !is_unconfirmed && (passed >= SAFE_MTU || lost - passed <= CLOSE_ESTIMATE) {
                self.usable = Some(passed);
            }
            self.step = Step::Refine { passed, lost };
            self.next_round = (MtuPriority::Urgent, now);
            return;
        }
        if self.is_searching() && passed < self.endpoint_mtu && self.found != Some(passed) {
            // A single lost probe makes a search end too low.
            (self.usable, self.recheck_at) = (Some(passed), now);
            (self.step, self.next_round) = (Step::Recheck, (MtuPriority::Urgent, now));
            return;
        }
        if self.step != Step::Check {
            self.recheck_at = now
                + match passed < self.endpoint_mtu {
                    true => RECHECK_INTERVAL,
                    false => IDLE_RECHECK_INTERVAL,
                };
        }
        (self.usable, self.found) = (Some(passed), Some(passed));
        (self.step, self.next_round) = (Step::Recheck, (MtuPriority::Routine, self.recheck_at));
    }
}
