//! Summarizes a series of durations as percentiles.

use std::time::Duration;

use serde_json::{Value, json};

/// Returns the output columns for `times`: the count, and the median, 99th percentile and maximum
/// in microseconds.
pub fn columns(times: &mut [Duration]) -> [(&'static str, Value); 4] {
    times.sort_unstable();
    let at = |percent: usize| {
        let last = times.len().saturating_sub(1);
        let time = times.get(last * percent / 100).copied();
        json!(time.unwrap_or_default().as_micros() as u64)
    };
    [
        ("times", json!(times.len())),
        ("p50_us", at(50)),
        ("p99_us", at(99)),
        ("max_us", at(100)),
    ]
}
