//! Compares the managers' clocks, so that the leader can detect that its own clock is wrong.

use overlay_primitives::time::Timestamp;

use crate::identity::certificate::CLOCK_TOLERANCE;

/// The result of comparing the leader's clock with those of the other managers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClockAgreement {
    /// More than half of the managers agree with the leader's clock.
    InSync,
    /// More than half of the managers agree on a different time. The value is their time at the
    /// moment when the leader read its own clock.
    Skewed(Timestamp),
    /// No majority of the managers agrees on a time, or there is only one manager.
    #[default]
    NoMajority,
}

/// Compares the leader's clock `own` with the clocks of the other managers that responded.
///
/// `voters` is the total number of voting managers. Clocks agree if they are within
/// [`CLOCK_TOLERANCE`] of each other.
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
        // One of the three managers is down.
        assert_eq!(compare(0, &[1], 3), ClockAgreement::InSync);
        assert_eq!(compare(0, &[DAY], 3), ClockAgreement::NoMajority);
        // Two managers that disagree cannot determine which clock is wrong. A single manager has no
        // clock to compare with.
        assert_eq!(compare(0, &[DAY], 2), ClockAgreement::NoMajority);
        assert_eq!(compare(0, &[1], 2), ClockAgreement::InSync);
        assert_eq!(compare(0, &[], 1), ClockAgreement::NoMajority);
    }
}
