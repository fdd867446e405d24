//! Ranges of consecutive ports, as used by published ports and service ports.

use std::{fmt, num::NonZeroU16, str::FromStr};

use crate::diagnostic::REMEDY;

/// One or more consecutive ports. The text form is `PORT` or `FIRST-LAST`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortRange {
    first: NonZeroU16,
    last: NonZeroU16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PortRangeError {
    #[error("not a valid port or port range{REMEDY}write PORT or FIRST-LAST, from 1 to 65535")]
    Syntax,
    #[error("port range {0}-{1} ends before it starts{REMEDY}write {1}-{0}")]
    Reversed(NonZeroU16, NonZeroU16),
    #[error(
        "cannot forward {0} to {1}, because they differ in their number of ports{REMEDY}use two \
         ranges of the same length, such as 8000-8009:9000-9009"
    )]
    UnequalLengths(PortRange, PortRange),
}

impl PortRange {
    /// Returns `count` ports starting at `first`. The range ends at port 65535 at the latest.
    pub const fn starting_at(first: NonZeroU16, count: NonZeroU16) -> Self {
        Self {
            first,
            last: first.saturating_add(count.get() - 1),
        }
    }

    pub const fn first(self) -> NonZeroU16 {
        self.first
    }

    pub const fn last(self) -> NonZeroU16 {
        self.last
    }

    pub const fn count(self) -> NonZeroU16 {
        NonZeroU16::MIN.saturating_add(self.last.get() - self.first.get())
    }

    pub fn is_single(self) -> bool {
        self.first == self.last
    }

    pub const fn contains(self, port: u16) -> bool {
        self.first.get() <= port && port <= self.last.get()
    }

    /// Returns the ports that are in both ranges, if there are any.
    pub fn intersection(self, other: Self) -> Option<Self> {
        let (first, last) = (self.first.max(other.first), self.last.min(other.last));
        (first <= last).then_some(Self { first, last })
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.intersection(other).is_some()
    }

    /// Returns the port that has the same position in `target` as `port` has in this range, or
    /// `None` if `port` is outside this range.
    pub fn map_onto(self, target: Self, port: u16) -> Option<NonZeroU16> {
        self.contains(port)
            .then(|| target.first.saturating_add(port - self.first.get()))
    }

    /// Parses the two sides of a port mapping, which must have the same length.
    pub(super) fn parse_pair(from: &str, to: &str) -> Result<(Self, Self), PortRangeError> {
        let (from, to): (Self, Self) = (from.parse()?, to.parse()?);
        match from.count() == to.count() {
            true => Ok((from, to)),
            false => Err(PortRangeError::UnequalLengths(from, to)),
        }
    }
}

impl FromStr for PortRange {
    type Err = PortRangeError;

    fn from_str(text: &str) -> Result<Self, PortRangeError> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let port = |text: &str| text.parse::<NonZeroU16>().or(Err(PortRangeError::Syntax));
        let (first, last) = (port(first)?, port(last)?);
        match first <= last {
            true => Ok(Self { first, last }),
            false => Err(PortRangeError::Reversed(first, last)),
        }
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_single() {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}
