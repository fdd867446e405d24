//! Decides how long to pause after repeated work, so that the work uses a bounded share of a CPU.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// Measures one run of work on a single-threaded runtime.
#[derive(Debug)]
pub struct WorkTimer {
    started: Instant,
    cpu_time_at_start: Duration,
}

impl WorkTimer {
    pub fn start() -> Self {
        Self {
            started: Instant::now(),
            cpu_time_at_start: thread_cpu_time(),
        }
    }

    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns `factor` times the CPU time of the work, or the elapsed time if that is longer.
    ///
    /// Waiting is not multiplied, because a busy host can withhold the CPU or the kernel's RTNL lock
    /// for hundreds of milliseconds.
    pub fn pause(&self, factor: u32) -> Duration {
        let cpu_time = thread_cpu_time().saturating_sub(self.cpu_time_at_start);
        let elapsed = self.elapsed();
        elapsed.max(cpu_time.min(elapsed) * factor)
    }
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::thread::sleep;

    use super::*;

    const WORK: Duration = Duration::from_millis(20);

    #[test]
    fn pause_does_not_multiply_the_time_spent_waiting() {
        let timer = WorkTimer::start();
        sleep(WORK * 10);
        let pause = timer.pause(5);
        assert!((WORK * 10..=timer.elapsed()).contains(&pause), "{pause:?}");
    }

    #[test]
    fn pause_multiplies_the_cpu_time() {
        let timer = WorkTimer::start();
        let until = thread_cpu_time() + WORK * 2;
        while thread_cpu_time() < until {}
        assert!(timer.pause(1000) >= WORK * 1000);
    }
}
