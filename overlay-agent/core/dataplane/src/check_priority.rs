//! Decides whether a drift check or new desired state goes first.

use std::time::Duration;

/// New desired state stops cancelling checks when the last complete check is older than this.
const STALE_AFTER: Duration = Duration::from_secs(10);
/// Changes wait for a whole check when the last complete check is older than this.
const OVERDUE_AFTER: Duration = Duration::from_secs(30);
/// Delay between a change of the host's own objects and the next check or poll, because endpoints
/// are often attached in quick succession.
const QUIET_PERIOD: Duration = Duration::from_millis(250);
/// A check that was cancelled may delay changes after this multiple of the last check's duration.
const PAUSE_FACTOR: u32 = 20;

/// The priority of a check relative to new desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// New desired state cancels the check.
    Changes,
    /// The check inspects a few containers between two changes, and then finishes without
    /// interruption.
    Alternating,
    /// Changes wait until the check is complete.
    Check,
}

/// Tracks recent checks and changes. All times are offsets from the agent's start.
#[derive(Debug, Default)]
pub struct CheckPriority {
    last_check: Duration,
    last_duration: Duration,
    quiet_at: Duration,
    /// Whether a check has been waiting for changes that concern only other nodes.
    is_waiting: bool,
}

impl CheckPriority {
    /// Records that a pass has changed one of the host's own objects, such as an endpoint.
    pub fn on_local_change(&mut self, now: Duration) {
        self.quiet_at = now + QUIET_PERIOD;
        self.is_waiting = false;
    }

    /// Records that new desired state has cancelled a check. A large cluster changes all the time,
    /// so the next attempt must not depend on a pause.
    pub const fn on_cancelled(&mut self) {
        self.is_waiting = true;
    }

    pub const fn on_check_finished(&mut self, now: Duration, duration: Duration) {
        (self.last_check, self.last_duration) = (now, duration);
        self.is_waiting = false;
    }

    /// The earliest time at which a check or poll may start.
    pub fn not_before(&self) -> Duration {
        self.quiet_at.min(self.last_check + STALE_AFTER)
    }

    pub fn at(&self, now: Duration) -> Priority {
        let age = now.saturating_sub(self.last_check);
        if age >= OVERDUE_AFTER {
            Priority::Check
        } else if age >= STALE_AFTER
            || (self.is_waiting && age >= self.last_duration * PAUSE_FACTOR)
        {
            Priority::Alternating
        } else {
            Priority::Changes
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn remote_changes_cancel_a_check_only_briefly_and_attaches_for_ten_seconds() {
        let mut priority = CheckPriority::default();
        priority.on_check_finished(1000 * MS, 20 * MS);
        assert_eq!(priority.at(2000 * MS), Priority::Changes);
        priority.on_cancelled();
        assert_eq!(priority.at(1399 * MS), Priority::Changes);
        assert_eq!(priority.at(1400 * MS), Priority::Alternating);

        priority.on_local_change(3000 * MS);
        assert_eq!(priority.not_before(), 3250 * MS);
        assert_eq!(priority.at(3250 * MS), Priority::Changes);
        priority.on_local_change(10_900 * MS);
        assert_eq!(priority.not_before(), 11_000 * MS);
        assert_eq!(priority.at(11_000 * MS), Priority::Alternating);
        assert_eq!(priority.at(31_000 * MS), Priority::Check);
    }
}
