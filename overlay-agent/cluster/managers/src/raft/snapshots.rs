//! Builds Raft snapshots at the moments when an outdated one would do harm.

use std::time::Duration;

use openraft::RaftMetrics;
use tokio::time::timeout;

use super::RaftLog;

/// Time allowed for building a snapshot and writing it to disk.
const BUILD_TIMEOUT: Duration = Duration::from_secs(60);

impl RaftLog {
    /// Replaces the snapshot before a new manager receives it, if the cluster was ever restored.
    ///
    /// A restore stores the backup as the snapshot. A manager that installs that snapshot belongs
    /// to the backup's incarnation, and rejects all further requests from the leader.
    pub(super) async fn prepare_snapshot_for_learner(&self) -> Result<(), String> {
        if self
            .context
            .with_log(|log| log.is_some_and(|log| log.version().incarnation > 0))
        {
            self.snapshot_committed_state().await?;
        }
        Ok(())
    }

    /// Waits until the snapshot covers all entries that are committed now.
    pub(super) async fn snapshot_committed_state(&self) -> Result<(), String> {
        let build = async {
            let committed = self.raft.with_raft_state(|state| state.committed).await?;
            let is_current = |metrics: &RaftMetrics<_, _>| metrics.snapshot >= committed;
            let mut metrics = self.raft.metrics();
            while !is_current(&metrics.borrow()) {
                // openraft ignores the trigger while it builds an earlier snapshot.
                self.raft.trigger().snapshot().await?;
                let _ = timeout(self.context.setup.timing.tick, metrics.wait_for(is_current)).await;
            }
            Ok::<_, openraft::error::Fatal<u64>>(())
        };
        match timeout(BUILD_TIMEOUT, build).await {
            Ok(result) => {
                result.map_err(|error| format!("failed to build a Raft snapshot: {error}"))
            }
            Err(_) => Err(format!(
                "failed to build a Raft snapshot within {BUILD_TIMEOUT:?}; check the disk of the state directory"
            )),
        }
    }
}
