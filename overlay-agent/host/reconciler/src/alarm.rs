//! A timer that wakes its thread only once.
//!
//! Tokio's timer wakes the thread twice for a delay above 64 ms, to move the timer within its wheel.
//! On an idle node, the extra wakeup is a large part of the cost of a poll.

use std::{
    io,
    os::fd::OwnedFd,
    time::{Duration, Instant},
};

use overlay_syscalls::readiness::watch_readable;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::unix::AsyncFd;

/// A timerfd, which is created on first use.
#[derive(Debug, Default)]
pub(crate) struct Alarm(Option<AsyncFd<OwnedFd>>);

impl Alarm {
    /// Waits until `due`. Cancel-safe.
    pub(crate) async fn sleep_until(&mut self, due: Instant) {
        if self.try_sleep_until(due).await.is_err() {
            tokio::time::sleep_until(due.into()).await;
        }
    }

    async fn try_sleep_until(&mut self, due: Instant) -> io::Result<()> {
        let timer = match &mut self.0 {
            Some(timer) => timer,
            missing => {
                let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
                let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
                missing.insert(watch_readable(timer)?)
            }
        };
        // A delay of zero would disarm the timer.
        let delay = (due.saturating_duration_since(Instant::now())).max(Duration::from_nanos(1));
        let setting = Itimerspec {
            it_interval: Timespec::default(),
            it_value: delay.try_into().map_err(io::Error::other)?,
        };
        timerfd_settime(&*timer, TimerfdTimerFlags::empty(), &setting)?;
        // The readiness may be left over from a cancelled wait.
        while Instant::now() < due {
            timer.readable().await?.clear_ready();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test]
    async fn wait_ends_on_time_after_a_cancelled_or_overdue_wait() {
        let (mut alarm, delay) = (Alarm::default(), Duration::from_millis(50));
        for cancelled in [Duration::ZERO, delay / 10, Duration::from_secs(3600)] {
            alarm.sleep_until(Instant::now() + cancelled).now_or_never();
            sleep(delay).await;
            let due = Instant::now() + delay;
            let waited = timeout(Duration::from_secs(60), alarm.try_sleep_until(due)).await;
            waited.unwrap().unwrap();
            assert!(Instant::now() >= due, "{cancelled:?}");
        }
    }
}
