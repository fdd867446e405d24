//! Checks that benchmark results are repeatable, by comparing the ratios from two runs.

use super::results::{BenchResults, BenchRun};
use super::setting::Setting;

/// Maximum relative difference between two runs for a ratio to count as repeatable (0.02 is 2 %).
pub const TOLERANCE: f64 = 0.02;

/// The load that runs three traffic types concurrently. It is excluded from the repeatability
/// check, because the scheduler determines each type's share.
const MIXED_LOAD: &str = "mix";

/// The ratio of this project's rate to a competitor's rate, as measured in two runs.
#[derive(Debug, PartialEq)]
pub struct RepeatedRatio {
    pub setting: Setting,
    pub load: String,
    pub against: String,
    pub first: f64,
    pub second: f64,
}

impl RepeatedRatio {
    /// Returns the absolute difference between the two ratios, as a fraction of the first ratio.
    pub fn difference(&self) -> f64 {
        (self.second / self.first - 1.0).abs()
    }
}

/// Returns every ratio that was measured twice, sorted by descending difference between the runs.
pub fn repeated_ratios(results: &BenchResults) -> Vec<RepeatedRatio> {
    let mut repeats = Vec::new();
    for setting in results.settings() {
        let (Some(first), Some(second)) = (results.first_run(setting), results.second_run(setting))
        else {
            continue;
        };
        for load in first.loads().into_iter().filter(|load| *load != MIXED_LOAD) {
            for against in first.competitors() {
                if let (Some(one), Some(two)) =
                    (ratio(first, load, against), ratio(second, load, against))
                {
                    repeats.push(RepeatedRatio {
                        setting,
                        load: load.to_owned(),
                        against: against.to_owned(),
                        first: one,
                        second: two,
                    });
                }
            }
        }
    }
    repeats.sort_by(|a, b| b.difference().total_cmp(&a.difference()));
    repeats
}

/// Divides this project's median rate by that of the competitor `against`. Returns `None` if a rate
/// is missing, the divisor is zero, or `against` is this project.
fn ratio(run: &BenchRun, load: &str, against: &str) -> Option<f64> {
    let (ours, theirs) = (run.summary(load, "ours")?, run.summary(load, against)?);
    (against != "ours" && theirs.median > 0.0).then(|| ours.median / theirs.median)
}
