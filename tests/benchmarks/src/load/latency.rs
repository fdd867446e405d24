//! Collects round-trip times and computes their rate and percentiles.

use std::time::Duration;

use super::Measurement;

/// Round-trip times in the order in which they were measured.
#[derive(Debug, Default)]
pub(super) struct Latencies(Vec<Duration>);

impl Latencies {
    pub(super) fn push(&mut self, time: Duration) {
        self.0.push(time);
    }

    /// Returns the round trips per second, with the median and 99th percentile latency as details.
    pub(super) fn into_measurement(mut self, elapsed: Duration) -> Measurement {
        self.0.sort_unstable();
        let mut measurement = Measurement {
            value: self.0.len() as f64 / elapsed.as_secs_f64(),
            ..Measurement::default()
        };
        for (name, fraction) in [("p50_us", 0.5), ("p99_us", 0.99)] {
            if let Some(time) = self.quantile(fraction) {
                measurement.details.insert(name, time.as_secs_f64() * 1e6);
            }
        }
        measurement
    }

    /// Returns a quantile of the times, which must be sorted. Returns `None` if there are none.
    fn quantile(&self, fraction: f64) -> Option<Duration> {
        let last = self.0.len().checked_sub(1)?;
        self.0
            .get((last as f64 * fraction).round() as usize)
            .copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_computed_from_sorted_latencies() {
        let mut latencies = Latencies::default();
        for time in (0..=100).rev() {
            latencies.push(Duration::from_micros(time));
        }
        let measurement = latencies.into_measurement(Duration::from_secs(1));
        assert_eq!(measurement.value, 101.0);
        assert!((measurement.details["p50_us"] - 50.0).abs() < 1e-9);
        assert!((measurement.details["p99_us"] - 99.0).abs() < 1e-9);
    }

    #[test]
    fn empty_latencies_yield_zero_rate() {
        let measurement = Latencies::default().into_measurement(Duration::from_secs(1));
        assert_eq!((measurement.value, measurement.details.len()), (0.0, 0));
    }
}
