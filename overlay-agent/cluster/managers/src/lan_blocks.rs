//! Commits the writes that start and end the [blocks](owned_blocks) of LANs without a router.

use std::sync::Arc;

use overlay_cluster::replicated::{command::Command, state::ClusterState};
use overlay_endpoint::owned_blocks;
use tokio::time::sleep;

use super::Inner;

impl Inner {
    /// Leader task that runs [`owned_blocks::upkeep`] once per tick, if the cluster state has changed or
    /// a block has expired.
    pub(super) async fn maintain_lan_blocks(self: Arc<Self>) {
        // The revision of the cluster state that last needed no write, and its first expiry.
        let (mut clean, mut expiry) = (None, None);
        let mut is_failing = false;
        loop {
            sleep(self.context.setup.timing.tick).await;
            if !self.is_established_leader() || self.check_not_outdated().is_err() {
                continue;
            }
            let Some(now) = self.now() else {
                continue;
            };
            let revision = self.with_log(|log| log.map(ClusterState::revision));
            if revision == clean && expiry.is_none_or(|it| now < it) {
                continue;
            }
            let _guard = self.prepare_lock.lock().await;
            let planned =
                self.with_log(|log| log.and_then(|it| owned_blocks::upkeep(it, it.now(now))));
            let Some(write) = planned else {
                clean = revision;
                expiry = self.with_log(|log| owned_blocks::next_expiry(log?.rows()));
                continue;
            };
            let result = self.write(Command::WriteRows(write)).await;
            if let Err(error) = &result
                && !is_failing
            {
                tracing::warn!(%error, "failed to update the record of the routed LANs; retrying");
            }
            is_failing = result.is_err();
        }
    }
}
