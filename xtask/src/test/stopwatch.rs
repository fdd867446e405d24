//! Times the phases of a test run for the summary.

use std::fmt;
use std::time::{Duration, Instant};

/// Measures the durations of consecutive phases.
pub struct Stopwatch {
    lap_started: Instant,
    laps: Vec<(&'static str, Duration)>,
}

impl Stopwatch {
    pub fn start() -> Self {
        Self {
            lap_started: Instant::now(),
            laps: Vec::new(),
        }
    }

    /// Records the current phase under `name`, and starts the next phase.
    pub fn lap(&mut self, name: &'static str) {
        let now = Instant::now();
        self.laps.push((name, now - self.lap_started));
        self.lap_started = now;
    }
}

impl fmt::Display for Stopwatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let total: Duration = self.laps.iter().map(|(_, duration)| *duration).sum();
        write!(f, "total time {} s", total.as_secs())?;
        for (index, (name, duration)) in self.laps.iter().enumerate() {
            let mark = if index == 0 { ':' } else { ',' };
            write!(f, "{mark} {name} {} s", duration.as_secs())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopwatch_displays_total_and_phase_times_on_one_line() {
        let lap = |name, seconds| (name, Duration::from_secs(seconds));
        let stopwatch = Stopwatch {
            lap_started: Instant::now(),
            laps: vec![lap("building", 30), lap("VMs", 600)],
        };
        assert_eq!(
            stopwatch.to_string(),
            "total time 630 s: building 30 s, VMs 600 s"
        );
    }
}
