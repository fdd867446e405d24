//! The work of the data path between changes: polls, checks, audits, saving the desired state and
//! releasing memory.

use std::{
    future::pending,
    time::{Duration, Instant},
};

use overlay_dataplane::{audit::Audit, check_priority::Priority};
use overlay_environment::memory;
use overlay_kernel::monitor::ChangeSource;
use overlay_syscalls::work_timer::WorkTimer;

use super::HostDataPath;
use crate::{
    ApplyOutcome, PendingChanges, ReconcilerEvent,
    auditor::AuditOutcome,
    checks::{Reconciler, next_poll_delay},
};

/// Minimum number of endpoint namespaces that a check inspects between two changes under
/// [`Priority::Alternating`]. This takes about ten milliseconds.
const MIN_SCAN_BATCH: usize = 8;
/// In a large cluster, the pause after a poll is this multiple of the poll's duration, up to
/// [`MAX_THRIFTY_POLL_DELAY`].
const THRIFTY_POLL_FACTOR: u32 = 500;
const MAX_THRIFTY_POLL_DELAY: Duration = Duration::from_millis(800);
/// A node has settled once the kernel's state has not changed for this long. The pause after a poll
/// is then [`MAX_THRIFTY_POLL_DELAY`], and inspections replace most periodic checks.
const SETTLING_TIME: Duration = Duration::from_secs(30);
/// Minimum delay between processing a data plane and returning the freed heap memory to the OS.
/// Further work does not extend the delay.
const MEMORY_RELEASE_DELAY: Duration = Duration::from_secs(1);
const MAX_MEMORY_RELEASE_DELAY: Duration = Duration::from_secs(5);
/// In a large cluster, the delay is this multiple of the time that the last release took.
const MEMORY_RELEASE_FACTOR: u32 = 200;
/// Memory is released after this many delays even without work, because other parts of the agent
/// also free memory.
const IDLE_MEMORY_RELEASE_DELAYS: u32 = 10;
/// The delay in a small cluster without changes. Each release makes the next check fault its pages in
/// again.
const SETTLED_MEMORY_RELEASE_DELAY: Duration = Duration::from_secs(60);
/// The time after which the BPF programs are loaded, and the data that only the start reads is
/// released.
const STARTUP_TIME: Duration = Duration::from_secs(10);

/// Schedules the release of free heap memory.
pub(super) struct MemoryRelease {
    due_at: Instant,
    delay: Duration,
    /// When the agent has finished starting, or `None` once the data of the start is released.
    started_at: Option<Instant>,
}

impl MemoryRelease {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due_at: now + MEMORY_RELEASE_DELAY * IDLE_MEMORY_RELEASE_DELAYS,
            delay: MEMORY_RELEASE_DELAY,
            started_at: Some(now + STARTUP_TIME),
        }
    }

    pub(super) fn schedule(&mut self) {
        self.due_at = self.due_at.min(Instant::now() + self.delay);
    }

    pub(super) fn release(&mut self, is_large: bool) {
        let started = Instant::now();
        if self.started_at.take_if(|at| *at <= started).is_some() {
            memory::release_startup_data();
        }
        memory::trim_heap();
        self.delay = match is_large {
            true => (started.elapsed() * MEMORY_RELEASE_FACTOR)
                .clamp(MEMORY_RELEASE_DELAY, MAX_MEMORY_RELEASE_DELAY),
            false => MEMORY_RELEASE_DELAY,
        };
        self.due_at = Instant::now() + self.delay * IDLE_MEMORY_RELEASE_DELAYS;
    }
}

impl HostDataPath {
    pub(super) fn is_audited(&self) -> bool {
        self.reconciler.as_ref().is_some_and(Reconciler::is_audited)
    }

    pub(super) fn has_settled(&self) -> bool {
        self.changed_at.elapsed() >= SETTLING_TIME
    }

    fn check_at(&self) -> Instant {
        self.start + (self.scheduler.next_check_at()).max(self.priority.not_before())
    }

    fn poll_at(&self) -> Instant {
        self.next_poll.max(self.start + self.priority.not_before())
    }

    /// Records notifications until [`Self::run_due_work`] has something to do. Cancel-safe.
    pub(super) async fn wait_until_due(&mut self) {
        loop {
            let always = self.check_at().min(self.poll_at()).min(self.memory.due_at);
            let audit = (self.reconciler.as_ref()).and_then(|it| self.auditor.due_at(it));
            let others = [self.saver.due_at(), audit];
            let due = others.into_iter().flatten().fold(always, Instant::min);
            // Test the time first, so that a flood of notifications cannot delay the work.
            if self.has_new_mtus || due <= Instant::now() {
                return;
            }
            let Some(host) = self.reconciler.as_ref().map(Reconciler::host) else {
                return pending().await;
            };
            let monitor = async {
                match &mut self.monitor {
                    Some(monitor) => monitor.changed().await,
                    None => pending().await,
                }
            };
            let notification = tokio::select! {
                biased;
                () = self.alarm.sleep_until(due) => return,
                () = self.auditor.finished() => return,
                Ok(()) = self.measured_mtus.changed() => {
                    self.has_new_mtus = true;
                    return;
                }
                () = host.firewall_changed() => None,
                notification = monitor => Some(notification),
            };
            match notification {
                // GSO packets are dropped until a check has turned GSO off.
                None if host.has_new_copying_rule() => {
                    self.scheduler.on_drift_found(self.start.elapsed());
                }
                None => self.scheduler.notified(self.start.elapsed()),
                Some(Ok(origin)) => self.on_notification(origin),
                Some(Err(error)) => {
                    tracing::error!(%error, "kernel change monitoring failed; changes are detected only by the \
                         periodic scan");
                    self.monitor = None;
                }
            }
        }
    }

    fn on_notification(&mut self, origin: ChangeSource) {
        tracing::trace!(%origin, "received a change notification from the kernel");
        self.scheduler.notified(self.start.elapsed());
        if matches!(origin, ChangeSource::Route | ChangeSource::Overrun) {
            self.auditor.request(Audit::Routes);
        }
        if matches!(origin, ChangeSource::Xfrm | ChangeSource::Overrun) {
            self.auditor.request(Audit::Xfrm);
        }
    }

    /// Does the work that is due. Returns an outcome if a check or a pass has completed.
    pub(super) async fn run_due_work(
        &mut self,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> Option<ApplyOutcome> {
        if std::mem::take(&mut self.has_new_mtus) && self.sync_path_mtus() {
            return Some(self.apply_or_check(changes, emit).await);
        }
        let now = Instant::now();
        if self.saver.due_at().is_some_and(|due| due <= now) {
            self.save_desired_in_background();
        }
        if self.memory.due_at <= now {
            self.memory.release(self.is_audited());
            if self.has_settled() && !self.is_audited() {
                self.memory.due_at = now + SETTLED_MEMORY_RELEASE_DELAY;
            }
        }
        match self.auditor.advance(self.reconciler.as_mut()?).await {
            Some(AuditOutcome::Drift) => self.scheduler.on_drift_found(self.start.elapsed()),
            Some(AuditOutcome::Usage(usage)) => emit(ReconcilerEvent::Usage(usage)),
            None => {}
        }
        if self.check_at() > now {
            if self.poll_at() <= now {
                self.poll(changes).await;
                self.inspect(changes).await;
            }
            return None;
        }
        if self.sync_path_mtus() {
            return Some(self.apply_or_check(changes, emit).await);
        }
        let outcome = self.check_by_priority(changes, emit).await;
        if outcome.is_none() {
            self.priority.on_cancelled();
        }
        outcome
    }

    /// Polls the kernel state that has no notifications. A change cancels a poll only once.
    async fn poll(&mut self, changes: &PendingChanges) {
        let Some(reconciler) = &mut self.reconciler else {
            return;
        };
        let timer = WorkTimer::start();
        let may_cancel = !self.was_poll_cancelled;
        let has_drift = tokio::select! {
            biased;
            () = changes.superseded(), if may_cancel => None,
            has_drift = reconciler.has_polled_drift() => Some(has_drift),
        };
        self.was_poll_cancelled = has_drift.is_none();
        let Some(has_drift) = has_drift else {
            return;
        };
        if has_drift {
            self.scheduler.on_drift_found(self.start.elapsed());
        }
        let mut delay = next_poll_delay(&timer);
        if reconciler.is_audited() {
            let thrifty = timer.elapsed() * THRIFTY_POLL_FACTOR;
            delay = delay.max(thrifty.min(MAX_THRIFTY_POLL_DELAY));
        }
        if self.has_settled() && !has_drift {
            delay = delay.max(MAX_THRIFTY_POLL_DELAY);
        }
        self.next_poll = Instant::now() + delay;
    }

    /// Postpones the periodic check of a settled node if an inspection finds no change. The checks of
    /// a large cluster already inspect only a few containers.
    async fn inspect(&mut self, changes: &PendingChanges) {
        let is_due = self.has_settled()
            && !self.is_audited()
            && (self.scheduler).start_inspection(self.start.elapsed(), self.checked_at.elapsed());
        let Some(reconciler) = self.reconciler.as_mut().filter(|_| is_due) else {
            return;
        };
        let is_undisturbed = tokio::select! {
            biased;
            () = changes.superseded() => false,
            is_undisturbed = reconciler.is_undisturbed() => is_undisturbed,
        };
        if is_undisturbed {
            self.scheduler.on_inspection_passed(self.start.elapsed());
        }
    }

    /// Runs a check. Returns `None` if new desired state has interrupted it.
    async fn check_by_priority(
        &mut self,
        changes: &PendingChanges,
        emit: &mut dyn FnMut(ReconcilerEvent),
    ) -> Option<ApplyOutcome> {
        let priority = self.priority.at(self.start.elapsed());
        if priority != Priority::Check {
            let min_endpoints = match priority {
                Priority::Alternating => MIN_SCAN_BATCH,
                _ => 0,
            };
            let reconciler = self.reconciler.as_mut()?;
            let scan = reconciler.scan_namespaces(changes.superseded(), min_endpoints);
            // If the scan fails, continue with the check, which reports the error.
            if let Ok(false) = scan.await {
                self.scheduler.notified(self.start.elapsed());
                return None;
            }
        }
        match priority {
            Priority::Changes => self.run_check(changes.superseded(), changes, emit).await,
            _ => self.run_check(pending(), changes, emit).await,
        }
    }
}
