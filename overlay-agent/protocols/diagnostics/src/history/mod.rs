//! The history of the last hour.
//!
//! Each host reads counters that the kernel keeps anyway, so the history adds no work per packet.
//! [`log`] stores their increments. [`merge`] combines the reports of all hosts.

pub mod log;
pub mod merge;

use std::time::Duration;

use overlay_api::history::{ContainerHistory, FailureKey, HISTORY_SECONDS, HistoryPoint};
use serde::{Deserialize, Serialize};

const SAMPLE_SECONDS: u32 = 10;
/// The interval at which a host reads its counters.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(SAMPLE_SECONDS as u64);
const MAX_POINTS: u32 = 60;

/// The request for one host's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRequest {
    pub seconds: u32,
    /// Counts only the endpoints with this name.
    pub endpoint: Option<String>,
    /// Maximum number of containers, and of failures, in the report.
    pub max_items: usize,
}

/// One host's response to a [`HistoryRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HistoryReport {
    /// One entry for each interval of the [`Period`], oldest first.
    pub points: Vec<Option<HistoryPoint>>,
    pub covered_seconds: u32,
    pub total: HistoryPoint,
    /// The field `node` of each entry is empty.
    pub containers: Vec<ContainerHistory>,
    pub failures: Vec<ReportedFailure>,
    /// Whether some failures were not recorded or are not listed.
    pub omits_failures: bool,
}

/// A failure with its age instead of its time, because the hosts' clocks may differ.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedFailure {
    pub key: FailureKey,
    pub count: u64,
    pub age_seconds: u32,
}

/// The division of a requested period into intervals. Each interval spans whole samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    pub step_seconds: u32,
    pub points: usize,
    /// The number of samples that cover the period.
    samples: u32,
}

impl Period {
    pub fn new(seconds: u32) -> Self {
        let samples = seconds.clamp(1, HISTORY_SECONDS).div_ceil(SAMPLE_SECONDS);
        let per_point = samples.div_ceil(MAX_POINTS);
        Self {
            step_seconds: per_point * SAMPLE_SECONDS,
            points: samples.div_ceil(per_point) as usize,
            samples,
        }
    }

    /// Returns the position of the interval for a sample that is `age` older than the newest one.
    /// The age is rounded, because samples are not taken at exact times.
    fn position(&self, age: Duration) -> Option<usize> {
        let sample = (age + SAMPLE_INTERVAL / 2).as_secs() / u64::from(SAMPLE_SECONDS);
        let sample = u32::try_from(sample).ok().filter(|it| *it < self.samples)?;
        Some(self.points - 1 - (sample * SAMPLE_SECONDS / self.step_seconds) as usize)
    }
}

#[cfg(test)]
mod tests;
