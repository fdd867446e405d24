//! The wall-clock and monotonic time types. Callers pass the time in, because this crate never
//! reads a clock.

use std::{fmt, time::Duration};

use ::time::{OffsetDateTime, format_description::well_known::Rfc3339};
use serde::{Deserialize, Serialize};

/// Wall-clock time in milliseconds since the Unix epoch, as used for certificates, join tokens and
/// the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(u64);

impl Timestamp {
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    pub const fn from_secs(seconds: u64) -> Self {
        Self(seconds.saturating_mul(1000))
    }

    pub const fn as_millis(self) -> u64 {
        self.0
    }

    pub const fn as_secs(self) -> u64 {
        self.0 / 1000
    }

    /// Adds `duration`, and clamps the result to the maximum timestamp instead of overflowing.
    pub fn saturating_add(self, duration: Duration) -> Self {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(millis))
    }

    pub fn saturating_sub(self, duration: Duration) -> Self {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub(millis))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// Returns the distance between two timestamps, regardless of their order.
    pub const fn abs_diff(self, other: Self) -> Duration {
        Duration::from_millis(self.0.abs_diff(other.0))
    }
}

/// Formats the time in UTC with a resolution of seconds, such as `2026-11-29T19:08:00Z` (RFC 3339
/// section 5.6).
impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = i64::try_from(self.as_secs())
            .ok()
            .and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok())
            .and_then(|time| time.format(&Rfc3339).ok());
        f.write_str(text.as_deref().unwrap_or("a time after the year 9999"))
    }
}

/// Monotonic time for timeouts, measured from an arbitrary origin that the process chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(Duration);

impl Instant {
    pub const fn from_start(duration: Duration) -> Self {
        Self(duration)
    }

    pub const fn since_start(self) -> Duration {
        self.0
    }

    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Rounds up to the next multiple of `step` since the origin, so that timers with the same step
    /// fire together.
    ///
    /// Returns `self` unchanged if `step` is zero or the result would overflow.
    pub fn round_up_to(self, step: Duration) -> Self {
        let rounded = self
            .0
            .as_nanos()
            .checked_next_multiple_of(step.as_nanos())
            .and_then(|nanos| u64::try_from(nanos).ok());
        rounded.map_or(self, |nanos| Self(Duration::from_nanos(nanos)))
    }
}

impl std::ops::Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

impl fmt::Display for Instant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3} s", self.0.as_secs_f64())
    }
}

/// Converts `count` events within `time` to a per-second rate. It rounds up, so a non-zero count
/// never yields 0.
pub fn per_second(count: u64, time: Duration) -> u64 {
    let rate = (u128::from(count) * 1_000_000).div_ceil(time.as_micros().max(1));
    u64::try_from(rate).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instants_round_up_to_the_step() {
        let at = |millis| Instant::from_start(Duration::from_millis(millis));
        let step = Duration::from_secs(2);
        assert_eq!(at(0).round_up_to(step), at(0));
        assert_eq!(at(1).round_up_to(step), at(2000));
        assert_eq!(at(1999).round_up_to(step), at(2000));
        assert_eq!(at(2000).round_up_to(step), at(2000));
        assert_eq!(at(2001).round_up_to(Duration::ZERO), at(2001));
    }

    #[test]
    fn timestamps_format_as_rfc_3339_until_year_9999() {
        let text = |seconds| Timestamp::from_secs(seconds).to_string();
        assert_eq!(text(0), "1970-01-01T00:00:00Z");
        assert_eq!(text(951_782_400), "2000-02-29T00:00:00Z");
        assert_eq!(text(1_795_979_280), "2026-11-29T19:08:00Z");
        assert_eq!(text(253_402_300_799), "9999-12-31T23:59:59Z");
        assert_eq!(text(253_402_300_800), "a time after the year 9999");
        assert_eq!(text(u64::MAX), "a time after the year 9999");
    }

    #[test]
    fn time_arithmetic_saturates() {
        let last = Timestamp::from_millis(u64::MAX);
        assert_eq!(last.saturating_add(Duration::from_secs(1)), last);
        assert_eq!(Timestamp::from_secs(u64::MAX), last);
        let first = Timestamp::from_millis(0);
        assert_eq!(first.saturating_sub(Duration::MAX), first);
        assert_eq!(first.since(last), Duration::ZERO);
        assert_eq!(first.abs_diff(last), Duration::from_millis(u64::MAX));
        assert_eq!(last.abs_diff(first), first.abs_diff(last));
        let end = Instant::from_start(Duration::MAX);
        assert_eq!(end + Duration::from_secs(1), end);
        assert_eq!(end.round_up_to(Duration::from_secs(7)), end);
    }
}
