//! Sends the high-rate probes of [`overlay_paths::probe::quick`], and merges their results with
//! those of the regular probes.

use std::{collections::BTreeMap, convert::Infallible, future::pending, sync::Arc};

use overlay_paths::probe::{
    PathId, PathReport, SMALL_PROBE_SIZE,
    quick::{QuickProber, TICK_INTERVAL},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{MissedTickBehavior, interval};

use super::{
    clock::MonotonicClock,
    probing::{Probing, receive_reply, send_probe},
};

/// Probes selected paths at a high rate while an operator watches them.
pub(super) struct QuickProbing {
    probing: Arc<Probing>,
    clock: MonotonicClock,
    probes: Mutex<QuickProber>,
}

impl QuickProbing {
    pub fn new(probing: Arc<Probing>, clock: MonotonicClock) -> Self {
        Self {
            probing,
            clock,
            probes: Mutex::default(),
        }
    }

    /// Probes the paths that `paths` returns, until this method's future is dropped. If there are
    /// too many paths, only the first ones are probed.
    pub async fn run_quick_probes(&self, paths: impl Fn() -> Vec<PathId>) -> Infallible {
        *self.probes() = QuickProber::default();
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Wait for a path, because the probe network namespace is created together with the first
        // path.
        while paths().is_empty() {
            ticks.tick().await;
        }
        let Some(socket) = self.probing.socket().await else {
            return pending().await;
        };
        loop {
            tokio::select! {
                // Process queued replies before the next tick, so that they are not counted as
                // lost.
                biased;
                reply = receive_reply(&socket) => {
                    if let Some((path, sequence)) = reply {
                        self.probes().handle_reply(self.clock.now(), path, sequence);
                    }
                }
                _ = ticks.tick() => {
                    let due = self.probes().advance(self.clock.now(), &paths());
                    for (path, sequence) in due {
                        send_probe(&socket, path, sequence, SMALL_PROBE_SIZE).await;
                    }
                }
            }
        }
    }

    /// Returns a report for each probed path. Results from high-rate probes take precedence where
    /// they exist.
    pub fn current_path_reports(&self) -> BTreeMap<PathId, PathReport> {
        let mut reports = self.probing.reports();
        let probes = self.probes();
        for (path, report) in &mut reports {
            if let Some(quick) = probes.report(*path) {
                report.reachable = Some(!quick.is_unreachable);
                report.loss = Some(quick.loss);
                report.latency = quick.latency;
            }
        }
        reports
    }

    fn probes(&self) -> MutexGuard<'_, QuickProber> {
        self.probes.lock()
    }
}
