//! The daemon as a service: receives signals, and reports its state to the service manager
//! (sd_notify(3)). Without a service manager the reports are dropped.

use std::{io, time::Duration};

use overlay_core::text::visible;
use sd_notify::NotifyState;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    time::{Interval, MissedTickBehavior, interval},
};

/// A request to the daemon, made by a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceSignal {
    /// SIGTERM or SIGINT.
    Stop,
    /// SIGHUP: read the configuration again.
    Reload,
}

/// The signals and the reports of this process. It is created before anything else, so that no
/// signal is lost.
#[derive(Debug)]
pub struct ServiceLifecycle {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    watchdog: Option<Interval>,
    stop: watch::Sender<bool>,
}

impl ServiceLifecycle {
    /// Starts to receive signals. This needs a tokio runtime.
    pub fn start() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            watchdog: sd_notify::watchdog_enabled()
                .and_then(watchdog_interval)
                .map(|period| {
                    let mut watchdog = interval(period);
                    watchdog.set_missed_tick_behavior(MissedTickBehavior::Delay);
                    watchdog
                }),
            stop: watch::Sender::new(false),
        })
    }

    /// Returns the next request. The main loop of the daemon must wait for this: the service
    /// manager learns that the daemon is alive only during the wait, and restarts a daemon whose
    /// main loop hangs.
    ///
    /// Nothing is lost if the future is dropped.
    pub async fn next_signal(&mut self) -> ServiceSignal {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return ServiceSignal::Stop,
                _ = self.interrupt.recv() => return ServiceSignal::Stop,
                _ = self.hangup.recv() => return ServiceSignal::Reload,
                () = watchdog_tick(&mut self.watchdog) => notify(&[NotifyState::Watchdog]),
            }
        }
    }

    /// Its value becomes true when [`Self::notify_stopping`] is called.
    pub fn stop_receiver(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Reports that the daemon serves, at the start and at the end of [`Self::notify_reloading`]. `status`
    /// is one line for the operator.
    pub fn notify_ready(&self, status: &str) {
        notify(&[
            NotifyState::Ready,
            NotifyState::Status(&single_line(status)),
        ]);
    }

    /// Sets the line that `systemctl status` shows.
    pub fn notify_status(&self, status: &str) {
        notify(&[NotifyState::Status(&single_line(status))]);
    }

    /// Reports that the configuration is being read again. [`Self::notify_ready`] ends this.
    pub fn notify_reloading(&self) {
        match NotifyState::monotonic_usec_now() {
            Ok(now) => notify(&[NotifyState::Reloading, now]),
            Err(_) => notify(&[NotifyState::Reloading]),
        }
    }

    /// Reports that the daemon is stopping, and ends every task that watches [`Self::stop`].
    pub fn notify_stopping(&self) {
        notify(&[NotifyState::Stopping]);
        self.stop.send_replace(true);
    }
}

/// The time between two signs of life: a third of what the service manager waits for.
fn watchdog_interval(timeout: Duration) -> Option<Duration> {
    Some(timeout / 3).filter(|period| !period.is_zero())
}

async fn watchdog_tick(watchdog: &mut Option<Interval>) {
    match watchdog {
        Some(watchdog) => {
            watchdog.tick().await;
        }
        None => std::future::pending().await,
    }
}

/// Replaces control characters, because each line of a notification is an assignment of its own.
fn single_line(status: &str) -> String {
    status.replace(visible::is_control, " ")
}

fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!("failed to notify the service manager of {state:?}: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_cannot_inject_another_assignment() {
        assert_eq!(single_line("2 nodes\nMAINPID=1\0"), "2 nodes MAINPID=1 ");
    }

    #[test]
    fn watchdog_interval_is_a_third_of_the_timeout() {
        assert_eq!(
            watchdog_interval(Duration::from_secs(30)),
            Some(Duration::from_secs(10))
        );
        assert_eq!(watchdog_interval(Duration::ZERO), None);
    }
}
