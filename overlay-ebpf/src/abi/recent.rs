//! The map `recent_tuples`, a lossy cache of facts about recently used address and port tuples.
//!
//! The facts improve the choice of ports and backends. A lost fact can delay a connection or lose
//! an out-of-order fragment, but it never breaks an established connection.

use bytemuck::{Pod, Zeroable};

/// Value of `recent_tuples`: a hash bucket. A new record replaces the oldest one.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct RecentTuples {
    /// Each word is a [`Record`], or 0 if it has never been used.
    pub records: [u64; 8],
}

impl RecentTuples {
    const INTERNAL_BUCKETS: u32 = 1 << 15;
    const EXTERNAL_BUCKETS: u32 = 1 << 13;
    /// Number of entries in `recent_tuples`.
    pub const BUCKETS: usize = (Self::INTERNAL_BUCKETS + Self::EXTERNAL_BUCKETS) as usize;

    /// Returns the index of the bucket for a tuple's hash. External clients have their own buckets,
    /// so that a flood cannot evict the records of endpoints.
    #[inline(always)]
    pub const fn bucket(hash: u32, is_external: bool) -> u32 {
        match is_external {
            true => Self::INTERNAL_BUCKETS + hash % Self::EXTERNAL_BUCKETS,
            false => hash % Self::INTERNAL_BUCKETS,
        }
    }
}

/// One fact: 24 bits of a tuple's hash, a 24-bit value, and 16 bits of the
/// [tick](super::Connection::tick) at which it was recorded. One word can be written atomically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record(pub u64);

impl Record {
    /// The largest value that a record can hold.
    pub const MAX_VALUE: u32 = (1 << 24) - 1;

    #[inline(always)]
    pub const fn new(hash: u32, value: u32, now: u64) -> Self {
        Self((hash as u64 >> 8) << 40 | ((value & Self::MAX_VALUE) as u64) << 16 | now & 0xffff)
    }

    /// Returns whether both records describe the same tuple.
    #[inline(always)]
    pub const fn has_same_tuple(self, other: Self) -> bool {
        (self.0 ^ other.0) >> 40 == 0
    }

    #[inline(always)]
    pub const fn value(self) -> u32 {
        (self.0 >> 16) as u32 & Self::MAX_VALUE
    }

    /// Returns the number of ticks since the record was written, plus one. The extra tick allows
    /// for a CPU whose clock reading was one tick ahead. The result wraps after 19 hours.
    #[inline(always)]
    pub const fn age(self, now: u64) -> u64 {
        (now + 1).wrapping_sub(self.0) & 0xffff
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn record_keeps_its_value_and_age(
            hash: u32,
            value in 0..=Record::MAX_VALUE,
            now in 2..1_u64 << 34,
            later in 0..60_000_u64,
        ) {
            let record = Record::new(hash, value, now);
            prop_assert_eq!(record.value(), value);
            prop_assert_eq!(record.age(now + later), later + 1);
            prop_assert_eq!(record.age(now - 1), 0);
            prop_assert!(record.has_same_tuple(Record::new(hash, 0, 0)));
            prop_assert!(!record.has_same_tuple(Record::new(hash ^ 1 << 31, value, now)));
        }
    }
}
