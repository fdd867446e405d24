//! Sends the probes of [`overlay_core::probe::quick`], and says what all probes know of the paths.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::pending,
    sync::{Mutex, MutexGuard, PoisonError},
};

use overlay_core::probe::{
    PathId, PathReport, SMALL,
    quick::{QuickProbes, TICK},
};
use tokio::time::{MissedTickBehavior, interval};

use super::{
    Node,
    probing::{receive, send},
};

#[derive(Default)]
pub struct QuickProbing(Mutex<QuickProbes>);

impl QuickProbing {
    fn probes(&self) -> MutexGuard<'_, QuickProbes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Node {
    /// Probes the first of the `wanted` paths until the future is dropped.
    pub async fn probe_quickly(&self, wanted: impl Fn() -> Vec<PathId>) -> Infallible {
        *self.quick.probes() = QuickProbes::default();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The namespace of probes is made with the first path.
        while wanted().is_empty() {
            ticks.tick().await;
        }
        let Some(socket) = self.probing.socket().await else {
            return pending().await;
        };
        loop {
            tokio::select! {
                // An answer that waits in the socket is not late.
                biased;
                answer = receive(&socket) => {
                    if let Some((path, sequence)) = answer {
                        self.quick.probes().answered(self.clock.now(), path, sequence);
                    }
                }
                _ = ticks.tick() => {
                    let due = self.quick.probes().advance(self.clock.now(), &wanted());
                    for (path, sequence) in due {
                        send(&socket, path, sequence, SMALL).await;
                    }
                }
            }
        }
    }

    /// What is known of each path, by quick probes where there are any.
    pub fn paths_now(&self) -> BTreeMap<PathId, PathReport> {
        let mut reports = self.probing.reports();
        let probes = self.quick.probes();
        for (path, report) in &mut reports {
            if let Some(quick) = probes.report(*path) {
                report.answers = Some(!quick.is_silent);
                report.loss = Some(quick.loss);
                report.latency = quick.latency;
            }
        }
        reports
    }
}
