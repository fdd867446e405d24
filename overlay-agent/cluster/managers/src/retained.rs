//! Commits the writes that retain, restore and discard the policies of removed networks.
//! [`retained_policies`](overlay_control::prepare::retained_policies) decides what to write.

use std::sync::Arc;

use overlay_cluster::{
    replicated::{command::Command, state::ClusterState},
    rows::log::RowWrite,
};
use overlay_control::{member::CommandProposalError, prepare::retained_policies::cleanup};
use tokio::time::sleep;

use super::Inner;

impl Inner {
    /// Leader task that runs the [`cleanup`] once per tick, if the cluster state has changed.
    pub(super) async fn clean_up_retained_policies(self: Arc<Self>) {
        // The revision of the cluster state that last needed no cleanup.
        let mut clean = None;
        let mut is_failing = false;
        loop {
            sleep(self.context.setup.timing.tick).await;
            let revision = self.with_log(|log| log.map(ClusterState::revision));
            if revision == clean
                || !self.is_established_leader()
                || self.check_not_outdated().is_err()
            {
                continue;
            }
            let _guard = self.prepare_lock.lock().await;
            let planned = self
                .with_log(|log| log.map(cleanup::plan))
                .unwrap_or_default();
            if planned.writes.is_empty() {
                clean = revision;
            }
            let result = self.write_rows(planned.writes).await;
            match &result {
                Ok(()) => {
                    for network in &planned.discarded {
                        tracing::warn!(%network, "discarded the policies of a removed network, because the cluster \
                             retains too many; a new network with this name starts without them");
                    }
                }
                Err(_) if is_failing => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to restore or discard the policies of removed networks; retrying");
                }
            }
            is_failing = result.is_err();
        }
    }

    /// Commits `writes` one after another, and stops at the first failure.
    pub(super) async fn write_rows(
        &self,
        writes: Vec<RowWrite>,
    ) -> Result<(), CommandProposalError> {
        for write in writes {
            self.write(Command::WriteRows(write)).await?;
        }
        Ok(())
    }
}
