//! `overlay dataplane watch`: applies a data-plane file, then keeps running and repairs drift.

use std::{
    future::pending,
    path::PathBuf,
    time::{Duration, Instant},
};

use overlay_dataplane::{drift::CheckScheduler, reconcile::ReconcileReport};
use overlay_kernel::monitor::NetlinkMonitor;
use overlay_reconciler::checks::{DriftEvent, MIN_POLL_INTERVAL, Reconciler, next_poll_delay};
use overlay_storage::{Directories, last_desired::DesiredRecord};
use overlay_syscalls::work_timer::WorkTimer;
use tokio::signal::unix::{SignalKind, signal};

use super::{apply, report};
use crate::{CliError, Outcome, stop::StopSignal};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// File that describes this host's networks, peers and endpoints (the data-plane file), in TOML
    /// or JSON
    file: PathBuf,
}

pub async fn run(directories: Directories, arguments: &Arguments) -> Result<Outcome, CliError> {
    let mut hangup = signal(SignalKind::hangup())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // Subscribe before the first scan of the kernel, so that no later change is missed.
    let mut monitor = NetlinkMonitor::open()?;
    let mut watch = DataPlaneWatcher::start(directories, arguments.file.clone())?;

    let start = Instant::now();
    let mut scheduler = CheckScheduler::new(Duration::ZERO);
    let first = watch.check(&mut scheduler, start).await?;
    report::print(&first, true);
    println!("watching {}", arguments.file.display());

    let mut next_scan_at = Instant::now() + MIN_POLL_INTERVAL;
    let at = tokio::time::Instant::from_std;
    // A signal that arrived during a check has already set the stop flag.
    while !watch.stop.is_requested() {
        tokio::select! {
            // Poll the timers before the monitor, so that a flood of netlink messages cannot delay
            // the check.
            biased;
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
            _ = hangup.recv() => {
                watch.reload()?;
                scheduler.on_drift_found(start.elapsed());
            }
            () = tokio::time::sleep_until(at(start + scheduler.next_check_at())) => {
                if let Err(CliError::Input(error) | CliError::Runtime(error)) =
                    watch.check(&mut scheduler, start).await
                {
                    tracing::error!("failed to check the data plane; retrying: {error:#}");
                }
            }
            () = tokio::time::sleep_until(at(next_scan_at)) => {
                let timer = WorkTimer::start();
                if watch.reconciler.has_polled_drift().await {
                    scheduler.on_drift_found(start.elapsed());
                }
                next_scan_at = Instant::now() + next_poll_delay(&timer);
            }
            () = watch.reconciler.host().firewall_changed() => scheduler.notified(start.elapsed()),
            notification = monitor.changed() => {
                tracing::debug!(origin = %notification?, "received a change notification from the kernel");
                scheduler.notified(start.elapsed());
            }
        }
    }
    println!("stopped watching; the data plane remains in place");
    Ok(Outcome::Success)
}

struct DataPlaneWatcher {
    directories: Directories,
    file: PathBuf,
    stop: StopSignal,
    reconciler: Reconciler,
    /// Whether the stored [`DesiredRecord`] may still list the settings of earlier data planes.
    /// They are removed from it after the next check that completes without failures.
    unsettled: bool,
}

impl DataPlaneWatcher {
    fn start(directories: Directories, path: PathBuf) -> Result<Self, CliError> {
        let desired = apply::read_desired(&path)?;
        let (mut host, previous_settings) = apply::open_host(&directories, &desired)?;
        let stop = StopSignal::watch()?;
        host.take_over()?;
        DesiredRecord::new(&desired, &previous_settings).write(&directories.run)?;
        Ok(Self {
            directories,
            file: path,
            stop,
            reconciler: Reconciler::new(host, desired),
            unsettled: true,
        })
    }

    /// Reloads the data-plane file. If the file is invalid, logs an error and keeps the current
    /// desired state.
    fn reload(&mut self) -> Result<(), CliError> {
        let desired = match apply::read_desired(&self.file) {
            Ok(read) => read,
            Err(CliError::Input(error) | CliError::Runtime(error)) => {
                tracing::error!(
                    "failed to reload the data-plane file; the data plane is unchanged: {error:#}"
                );
                return Ok(());
            }
        };
        let (host, previous_settings) = apply::open_host(&self.directories, &desired)?;
        self.reconciler.reopen(host, desired)?;
        DesiredRecord::new(self.reconciler.desired(), &previous_settings)
            .write(&self.directories.run)?;
        tracing::warn!("reloaded {}", self.file.display());
        self.unsettled = true;
        Ok(())
    }

    /// Scans the kernel's state, logs any changes that other software made, and reverts them.
    async fn check(
        &mut self,
        scheduler: &mut CheckScheduler,
        start: Instant,
    ) -> Result<ReconcileReport, CliError> {
        let stop = self.stop.clone();
        let checked = self
            .reconciler
            .run_scheduled_check(
                scheduler,
                start,
                pending(),
                || stop.is_requested(),
                |_| false,
                &mut |drift: DriftEvent| drift.log(),
            )
            .await;
        let report = checked.map_err(apply::to_cli_error)?;
        if self.unsettled && report.failed.is_empty() && !report.interrupted {
            self.unsettled = false;
            DesiredRecord::settled(self.reconciler.desired()).write(&self.directories.run)?;
        }
        Ok(report)
    }
}
