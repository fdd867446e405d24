//! Paces the periodic tasks that depend on the cluster view and on this node's endpoints.

use std::{sync::Arc, time::Duration};

use overlay_cluster::replicated::view::ClusterView;
use overlay_environment::ticks::until_tick;
use overlay_node_runtime::NodeRuntime;
use overlay_reconciler::ApplyOutcome;
use tokio::{sync::watch, time::sleep};

/// The longest pause after a change.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause while nothing changes.
const QUIET_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failure.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct NodeChanges {
    views: watch::Receiver<Arc<ClusterView>>,
    outcomes: watch::Receiver<Arc<ApplyOutcome>>,
}

impl NodeChanges {
    pub(crate) fn new(runtime: &NodeRuntime) -> Self {
        Self {
            views: runtime.subscribe_views(),
            outcomes: runtime.outcomes(),
        }
    }

    /// Waits until the task must run again.
    pub(crate) async fn pause(&mut self, has_failed: bool) {
        let changed = async {
            tokio::select! {
                Ok(()) = self.views.changed() => {}
                Ok(()) = self.outcomes.changed() => {}
                else => {}
            }
            sleep(until_tick(POLL_INTERVAL)).await;
        };
        let longest = match has_failed {
            true => RETRY_INTERVAL,
            false => until_tick(QUIET_INTERVAL),
        };
        tokio::select! {
            () = changed, if !has_failed => {}
            () = sleep(longest) => {}
        }
        self.views.mark_unchanged();
        self.outcomes.mark_unchanged();
    }
}
