//! Builds Raft snapshots at the moments when an outdated one would do harm.

use std::{sync::Arc, time::Duration};

use openraft::RaftMetrics;
use tokio::time::timeout;

use super::Inner;

/// Time allowed for building a snapshot and writing it to disk.
const BUILD_TIMEOUT: Duration = Duration::from_secs(60);

impl Inner {
    /// Replaces the snapshot before a new manager receives it, if the cluster was ever restored.
    ///
    /// A restore stores the backup as the snapshot. A manager that installs that snapshot belongs
    /// to the backup's incarnation, and rejects all further requests from the leader.
    pub(super) async fn prepare_snapshot_for_learner(&self) -> Result<(), String> {
        if self.with_log(|log| log.is_some_and(|log| log.version().incarnation > 0)) {
            self.snapshot_committed_state().await?;
        }
        Ok(())
    }

    /// Builds a Raft snapshot whenever a key epoch is retired. The snapshot purges the Raft log,
    /// whose entries still contain that epoch's secrets. This task runs on every manager.
    pub(super) async fn purge_retired_secrets(self: Arc<Self>) {
        let mut changes = self.reader.changes();
        let mut oldest = self.oldest_epoch();
        while changes.changed().await.is_ok() {
            let now = self.oldest_epoch();
            if now != oldest {
                oldest = now;
                if let Err(error) = self.snapshot_committed_state().await {
                    tracing::warn!(%error, "the secrets of a retired epoch remain in the Raft log \
                         until the next snapshot");
                }
            }
        }
    }

    fn oldest_epoch(&self) -> Option<u32> {
        self.with_log(|log| log.map(|log| log.epochs().oldest()))
    }

    /// Waits until the snapshot covers all entries that are committed now.
    async fn snapshot_committed_state(&self) -> Result<(), String> {
        let build = async {
            let committed = self.raft.with_raft_state(|state| state.committed).await?;
            let is_current = |metrics: &RaftMetrics<_, _>| metrics.snapshot >= committed;
            let mut metrics = self.raft.metrics();
            while !is_current(&metrics.borrow()) {
                // openraft ignores the trigger while it builds an earlier snapshot.
                self.raft.trigger().snapshot().await?;
                let _ = timeout(self.setup.timing.tick, metrics.wait_for(is_current)).await;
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
