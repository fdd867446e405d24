//! Handles Unix signals, and reports the daemon's state to the service manager with sd_notify(3).
//! Without a service manager, the notifications are discarded.

use std::{io, time::Duration};

use overlay_primitives::text::visible;
use sd_notify::NotifyState;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    time::{Interval, MissedTickBehavior, interval},
};

/// The action that a Unix signal requests from the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceSignal {
    /// SIGTERM or SIGINT: shut down.
    Stop,
    /// SIGHUP: reload the configuration.
    Reload,
}

/// Receives the process's signals and sends notifications to the service manager. Create it first
/// at startup, so that no signal is lost.
#[derive(Debug)]
pub struct ServiceLifecycle {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    watchdog: Option<Interval>,
    stop: watch::Sender<bool>,
}

impl ServiceLifecycle {
    /// Installs the signal handlers. Must be called within a Tokio runtime.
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

    /// Waits for the next signal, and sends watchdog keep-alives in the meantime.
    ///
    /// The daemon's main loop must await this method. Keep-alives are sent only here, so the
    /// service manager restarts a daemon whose main loop hangs.
    ///
    /// This method is cancel safe.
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

    /// Returns a receiver whose value becomes true when [`Self::notify_stopping`] is called.
    pub fn stop_receiver(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Reports that the daemon is ready, after startup or after a reload. `status` is the line that
    /// `systemctl status` shows.
    pub fn notify_ready(&self, status: &str) {
        notify(&[
            NotifyState::Ready,
            NotifyState::Status(&single_line(status)),
        ]);
    }

    /// Reports that the daemon is reloading its configuration. Call [`Self::notify_ready`]
    /// afterward.
    pub fn notify_reloading(&self) {
        match NotifyState::monotonic_usec_now() {
            Ok(now) => notify(&[NotifyState::Reloading, now]),
            Err(_) => notify(&[NotifyState::Reloading]),
        }
    }

    /// Reports that the daemon is stopping, and signals every task that holds a
    /// [`Self::stop_receiver`].
    pub fn notify_stopping(&self) {
        notify(&[NotifyState::Stopping]);
        self.stop.send_replace(true);
    }
}

/// Returns the interval between watchdog keep-alives, which is a third of the service manager's
/// `timeout`. Returns `None` if that is zero.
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

/// Replaces control characters with spaces, because sd_notify treats each line as a separate
/// assignment.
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
    fn systemd_status_text_cannot_inject_another_notify_variable() {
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
