//! Which time it is, when the clocks of the managers differ.

use crate::{cluster::identity::certificate::CLOCK_TOLERANCE, time::Timestamp};

/// What the leader learns from the clocks of the other managers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClockAgreement {
    /// More than half of the managers agree with the leader's clock.
    InSync,
    /// More than half of them agree on another time, which was this one when the leader's clock was
    /// read.
    Skewed(Timestamp),
    /// No more than half of them agree, or there is only one manager.
    #[default]
    NoMajority,
}

/// Compares the leader's clock with those that answered. There are so many managers with a vote.
pub fn compare(own: Timestamp, others: &[Timestamp], voters: usize) -> ClockAgreement {
    let mut all = [others, &[own]].concat();
    all.sort_unstable();
    let agreeing = |from: &Timestamp| {
        let until = from.saturating_add(CLOCK_TOLERANCE);
        let first = all.partition_point(|clock| clock < from);
        let end = all.partition_point(|clock| *clock <= until);
        &all[first..end]
    };
    let largest = all.iter().map(agreeing).max_by_key(|group| group.len());
    match largest {
        Some(group) if voters > 1 && group.len() * 2 > voters => {
            if group.contains(&own) {
                ClockAgreement::InSync
            } else {
                ClockAgreement::Skewed(group[group.len() / 2])
            }
        }
        _ => ClockAgreement::NoMajority,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_secs(1_800_000_000 + seconds)
    }

    #[test]
    fn majority_of_managers_determines_the_time() {
        let compare = |own, others: &[u64], voters| {
            let others: Vec<_> = others.iter().map(|seconds| at(*seconds)).collect();
            super::compare(at(own), &others, voters)
        };
        assert_eq!(compare(0, &[100, 3 * DAY], 3), ClockAgreement::InSync);
        assert_eq!(
            compare(3 * DAY, &[0, 100], 3),
            ClockAgreement::Skewed(at(100))
        );
        assert_eq!(compare(0, &[DAY, 2 * DAY], 3), ClockAgreement::NoMajority);
        // One manager of three is down.
        assert_eq!(compare(0, &[1], 3), ClockAgreement::InSync);
        assert_eq!(compare(0, &[DAY], 3), ClockAgreement::NoMajority);
        // Two cannot tell who is wrong, and one is asked by nobody.
        assert_eq!(compare(0, &[DAY], 2), ClockAgreement::NoMajority);
        assert_eq!(compare(0, &[1], 2), ClockAgreement::InSync);
        assert_eq!(compare(0, &[], 1), ClockAgreement::NoMajority);
    }
}
