//! Aligns the periodic tasks of a process, so that they share their wakeups.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the time until the next multiple of `period` on the clock that all tasks share. The
/// result is positive and at most `period`, which must not be zero.
pub fn until_tick(period: Duration) -> Duration {
    remaining(ORIGIN.elapsed(), period)
}

fn remaining(elapsed: Duration, period: Duration) -> Duration {
    period - Duration::from_nanos((elapsed.as_nanos() % period.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_with_different_periods_and_phases_wake_together() {
        let wakeup = |elapsed, period| {
            let [elapsed, period] = [elapsed, period].map(Duration::from_millis);
            (elapsed + remaining(elapsed, period)).as_millis()
        };
        let tasks = [(9001, 1000), (9999, 1000), (8000, 2000), (5300, 5000)];
        assert_eq!(tasks.map(|it| wakeup(it.0, it.1)), [10_000; 4]);
    }
}
