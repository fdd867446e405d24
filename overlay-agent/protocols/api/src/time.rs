//! The timestamp type of the local API.

use std::{fmt, time::Duration};

use ::time::{OffsetDateTime, format_description::well_known::Rfc3339};
use overlay_primitives::time::Timestamp;
use serde::{Deserialize, Serialize, de};

/// A point in time. In JSON it is an RFC 3339 string in UTC, with a resolution of one second.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub Timestamp);

impl Time {
    pub const fn from_secs(seconds: u64) -> Self {
        Self(Timestamp::from_secs(seconds))
    }

    /// Returns the time elapsed from `self` to `now`, or zero if `self` is in the future.
    pub const fn age(self, now: Self) -> Duration {
        now.0.since(self.0)
    }

    /// Returns the time remaining from `now` until `self`, or zero if `self` is in the past.
    pub const fn until(self, now: Self) -> Duration {
        self.0.since(now.0)
    }
}

impl From<Timestamp> for Time {
    fn from(time: Timestamp) -> Self {
        Self(time)
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for Time {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let time = OffsetDateTime::parse(&text, &Rfc3339).map_err(de::Error::custom)?;
        let seconds = u64::try_from(time.unix_timestamp())
            .map_err(|_| de::Error::custom("times before 1970 are not supported"))?;
        Ok(Self::from_secs(seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_round_trips_as_rfc3339() {
        let time = Time::from_secs(1_796_000_000);
        let json = serde_json::to_string(&time).unwrap();
        assert_eq!(json, r#""2026-11-30T00:53:20Z""#);
        assert_eq!(serde_json::from_str::<Time>(&json).unwrap(), time);
        for bad in [r#""yesterday""#, r#""1969-01-01T00:00:00Z""#, "5"] {
            assert!(serde_json::from_str::<Time>(bad).is_err(), "{bad}");
        }
    }
}
