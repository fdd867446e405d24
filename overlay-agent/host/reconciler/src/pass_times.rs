//! Histograms of the durations of reconciler passes.

use std::time::Duration;

use super::checks::DriftEvent;

/// The durations of all passes of one kind since the agent started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DurationHistogram {
    /// Non-cumulative counts, one per upper bound in [`Self::BUCKET_BOUNDS`]. The last bucket
    /// counts the longer passes.
    pub buckets: [u64; Self::BUCKET_BOUNDS.len() + 1],
    pub sum: Duration,
}

impl DurationHistogram {
    /// Inclusive upper bounds of the buckets. They range from the time needed to change one
    /// endpoint to the time needed to check tens of thousands of endpoints.
    pub const BUCKET_BOUNDS: [Duration; 9] = [
        Duration::from_millis(1),
        Duration::from_millis(5),
        Duration::from_millis(10),
        Duration::from_millis(50),
        Duration::from_millis(100),
        Duration::from_millis(500),
        Duration::from_secs(1),
        Duration::from_secs(5),
        Duration::from_secs(10),
    ];

    pub fn observe(&mut self, duration: Duration) {
        let bucket = Self::BUCKET_BOUNDS
            .iter()
            .filter(|limit| duration > **limit)
            .count();
        self.buckets[bucket] += 1;
        self.sum += duration;
    }

    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

/// Duration histograms for both kinds of pass, and the number of repairs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PassTimes {
    pub incremental: DurationHistogram,
    pub check: DurationHistogram,
    /// Number of steps that repaired changes made by other software.
    pub repairs: u64,
}

impl PassTimes {
    /// Increments `repairs` if the event is a repair.
    pub fn count_repair(&mut self, event: &DriftEvent) {
        self.repairs += u64::from(matches!(event, DriftEvent::Repaired(_)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconcile_duration_histogram_buckets_include_their_upper_bound() {
        let mut times = PassTimes::default();
        for millis in [0, 1, 2, 10_000, 10_001] {
            times.check.observe(Duration::from_millis(millis));
        }
        assert_eq!(times.check.buckets, [2, 1, 0, 0, 0, 0, 0, 0, 1, 1]);
        assert_eq!(times.check.count(), 5);
        assert_eq!(times.check.sum, Duration::from_millis(20_004));
        assert_eq!(times.incremental, DurationHistogram::default());
    }
}
