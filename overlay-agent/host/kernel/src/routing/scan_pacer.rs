//! Limits the CPU time of repeated scans of the routes, because a host may have a million of them.

use std::time::Duration;

/// The interval between two checks for changed routes or addresses.
pub const SCAN_INTERVAL: Duration = Duration::from_secs(3);
/// The pause after a scan as a multiple of its duration.
const PAUSE_FACTOR: u32 = 50;
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// Decides how long to pause between scans.
#[derive(Debug, Default)]
pub struct ScanPacer {
    previous: Duration,
}

impl ScanPacer {
    /// Returns the minimum pause after a scan that took `duration`.
    ///
    /// A large routing table slows every scan, whereas a stall of the host slows only one. The
    /// shorter of the last two scans therefore sets the pause.
    pub fn pause_after(&mut self, duration: Duration) -> Duration {
        let previous = std::mem::replace(&mut self.previous, duration);
        (duration.min(previous) * PAUSE_FACTOR).min(MAX_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_slow_scans_cause_a_long_pause() {
        let mut pacer = ScanPacer::default();
        let pauses = [2, 2_000, 2, 2_000, 2_000, 60_000, 60_000]
            .map(|it| pacer.pause_after(Duration::from_millis(it)).as_millis());
        assert_eq!(pauses, [0, 100, 100, 100, 100_000, 100_000, 300_000]);
    }
}
