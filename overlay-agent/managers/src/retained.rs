//! Commits the writes that retain, restore and discard the policies of removed networks.
//! [`retained_policies`] decides what to write.

use std::sync::Arc;

use overlay_cluster::{
    replicated::{
        command::Command, error::LogCommandError, row_error::RowWriteError, state::ClusterState,
    },
    rows::log::RowWrite,
};
use overlay_control::{
    member::CommandProposalError,
    prepare::retained_policies::{self, cleanup},
};
use tokio::time::sleep;

use super::Inner;

impl Inner {
    /// Commits the writes that must precede `command`, and returns the writes that fit only after it.
    /// The caller must hold [`Inner::prepare_lock`].
    pub(super) async fn write_policies_before(
        &self,
        command: &Command,
    ) -> Result<Vec<RowWrite>, CommandProposalError> {
        let frees_rows = matches!(
            command,
            Command::RemoveNetwork { .. } | Command::PruneNetworks { .. }
        );
        let plan = |log: &ClusterState| retained_policies::writes_before(log, command);
        let mut deferred = Vec::new();
        for write in self.with_log(|log| log.map(plan)).unwrap_or_default() {
            match self.write(Command::WriteRows(write.clone())).await {
                Ok(_) => {}
                // The removal frees the rows that the copies need.
                Err(CommandProposalError::Log(LogCommandError::Row(RowWriteError::Full)))
                    if frees_rows =>
                {
                    deferred.push(write);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(deferred)
    }

    /// Commits the result of [`Self::write_policies_before`], once its command has succeeded.
    pub(super) async fn write_deferred_policies(&self, deferred: Vec<RowWrite>) {
        if let Err(error) = self.write_rows(deferred).await {
            tracing::error!(%error, "failed to retain all policies of a removed network; apply them again \
                 before containers use a network with the same name");
        }
    }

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
