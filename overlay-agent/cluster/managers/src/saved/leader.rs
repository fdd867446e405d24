//! Saves each command before the leader commits it, and repairs the saved state between commands.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use overlay_cluster::replicated::{
    backup::BackupError,
    command::{Command, CommandOutcome},
    saved::must_be_saved,
    state::LogState,
    view::ViewVersion,
};
use overlay_control::member::CommandProposalError;
use overlay_primitives::diagnostic::Message;
use tokio::{sync::Mutex, time::Instant};

use super::{ObjectStore, SaveError, writer::Writer};
use crate::{ClusterManager, Inner, store::Proposal};

/// After a failure, commands do not contact the store for this long.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval between checks of the snapshot's chunks.
const THOROUGH_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Whether the store should have a copy of the cluster state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaveMode {
    Save,
    Clear,
}

#[derive(Default)]
pub(crate) struct Journal {
    /// Held from saving a command until it is applied, so that the journal has the log's order.
    progress: Mutex<Progress>,
    is_superseded: AtomicBool,
    /// Whether this manager has seen a copy that a takeover could use.
    has_copy: AtomicBool,
}

#[derive(Default)]
struct Progress {
    /// The version to which the saved state replays, and its writer. The writer is `None` if the
    /// store has no copy. Each operation takes this value, and returns it only after a success.
    tip: Option<(ViewVersion, Option<Writer>)>,
    failure: Option<(SaveError, Instant)>,
    checked_at: Option<Instant>,
}

impl ClusterManager {
    /// Makes the saved state equal to this leader's state, or clears it. The leader calls this every few
    /// seconds. It replaces another cluster's state.
    pub async fn save_state(&self, mode: SaveMode) -> Result<(), SaveError> {
        let inner = &self.0;
        let Some(store) = inner.context.setup.object_store.as_deref() else {
            return Ok(());
        };
        // Only a commit shows that a new leader has applied every earlier command.
        let at = self.with_log(|log| log.map(|it| it.time()));
        let _writes = inner.write_gate.read().await;
        let confirmed = inner.ensure_own_branch(at.ok_or(BackupError::Empty)?).await;
        confirmed.map_err(|error| SaveError::Unavailable(Message::from_display(&error)))?;
        let progress = &mut *inner.journal.progress.lock().await;
        let result = inner.repair_saved_state(store, progress, mode).await;
        inner.record_result(progress, result)
    }

    /// Returns whether this manager is a leader whose last attempt to save has found a newer state.
    pub fn is_superseded(&self) -> bool {
        self.is_leader() && self.0.journal.is_superseded.load(Ordering::Relaxed)
    }
}

impl Inner {
    fn record_result(
        &self,
        progress: &mut Progress,
        result: Result<(), SaveError>,
    ) -> Result<(), SaveError> {
        let has_copy = self.journal.has_copy.load(Ordering::Relaxed);
        let result = result.map_err(|error| match error {
            // A takeover from the existing copy would lack the unsaved leases.
            SaveError::Denied(reason) if has_copy => SaveError::Unavailable(reason),
            error => error,
        });
        progress.failure = result.clone().err().map(|error| (error, Instant::now()));
        // A failed request shows nothing about the saved version.
        if let Ok(()) | Err(SaveError::Superseded) = result {
            (self.journal.is_superseded).store(result.is_err(), Ordering::Relaxed);
        }
        if let Ok(()) | Err(SaveError::Denied(_) | SaveError::TooLarge(_)) = result {
            self.context
                .lacks_saved_state
                .store(!has_copy, Ordering::Relaxed);
        }
        result
    }

    /// Like [`Self::append`], but first saves the command if there is a store. If that fails, only the
    /// commands that [must be saved](must_be_saved) are refused.
    pub(crate) async fn save_and_append(
        &self,
        proposal: Proposal,
    ) -> Result<CommandOutcome, CommandProposalError> {
        let store = self.context.setup.object_store.as_deref();
        // Until this command is applied, the state is the backup's, which the saved state supersedes.
        let is_restore = matches!(proposal.command, Command::Restore { .. });
        let Some(store) = store.filter(|_| !is_restore) else {
            return self.append(proposal).await;
        };
        let progress = &mut *self.journal.progress.lock().await;
        let is_required = must_be_saved(&proposal.command);
        let saved = match progress.failure.clone() {
            Some((error, at)) if !is_required || at.elapsed() < RETRY_DELAY => Err(error),
            _ => {
                let mut result = self.save_command(store, progress, &proposal).await;
                if result == Err(SaveError::Conflict) {
                    result = self.save_command(store, progress, &proposal).await;
                }
                self.record_result(progress, result)
            }
        };
        let refusal = match saved {
            _ if self.journal.is_superseded.load(Ordering::Relaxed) => Some(SaveError::Superseded),
            Ok(()) | Err(SaveError::Denied(_) | SaveError::TooLarge(_)) => None,
            Err(error) => is_required.then_some(error),
        };
        if let Some(error) = refusal {
            return Err(CommandProposalError::Store(Message::from_display(&error)));
        }
        let tip = progress.tip.take();
        let result = self.append(proposal).await;
        progress.tip = tip.and_then(|(mut version, writer)| {
            match &result {
                Ok(_) => version.revision += 1,
                Err(CommandProposalError::Log(_)) => {}
                Err(_) => return None,
            }
            Some((version, writer))
        });
        result
    }

    async fn save_command(
        &self,
        store: &dyn ObjectStore,
        progress: &mut Progress,
        proposal: &Proposal,
    ) -> Result<(), SaveError> {
        let Some(current) = self.with_log(|log| log.map(|it| it.version())) else {
            return Ok(());
        };
        let (version, mut writer) = match progress.tip.take() {
            Some((version, Some(writer))) if version == current => {
                let (version, writer) = self.compact_if_due(store, version, writer).await?;
                (version, Some(writer))
            }
            Some((version, None)) if version == current => (version, None),
            _ => self.rewrite_saved_state(store, false).await?,
        };
        if let Some(writer) = &mut writer {
            let entry = (proposal.at, proposal.command.clone());
            writer.append(store, version, entry).await?;
        }
        progress.tip = Some((version, writer));
        Ok(())
    }

    async fn repair_saved_state(
        &self,
        store: &dyn ObjectStore,
        progress: &mut Progress,
        mode: SaveMode,
    ) -> Result<(), SaveError> {
        let tip = progress.tip.take();
        let current = self.with_log(|log| log.map(|it| (it.id(), it.version())));
        let (cluster, current) = current.ok_or(BackupError::Empty)?;
        if mode == SaveMode::Clear {
            if let Some(mut writer) = Writer::open(store, cluster, current, false).await? {
                writer.clear(store).await?;
            }
            self.journal.has_copy.store(false, Ordering::Relaxed);
            progress.tip = Some((current, None));
            return Ok(());
        }
        let last_check = progress.checked_at.get_or_insert_with(Instant::now);
        let is_thorough = last_check.elapsed() >= THOROUGH_CHECK_INTERVAL;
        progress.tip = Some(match tip {
            Some((version, Some(writer)))
                if version == current && writer.is_intact(store, is_thorough).await? =>
            {
                let (version, writer) = self.compact_if_due(store, version, writer).await?;
                (version, Some(writer))
            }
            _ => self.rewrite_saved_state(store, true).await?,
        });
        progress.checked_at.take_if(|_| is_thorough);
        Ok(())
    }

    async fn compact_if_due(
        &self,
        store: &dyn ObjectStore,
        mut version: ViewVersion,
        mut writer: Writer,
    ) -> Result<(ViewVersion, Writer), SaveError> {
        if writer.saved.head.is_snapshot_due() {
            version = self.write_snapshot(store, &mut writer).await?;
        }
        Ok((version, writer))
    }

    /// Reads the head again, and writes a snapshot. Without `may_create`, a store without a copy stays so.
    async fn rewrite_saved_state(
        &self,
        store: &dyn ObjectStore,
        may_create: bool,
    ) -> Result<(ViewVersion, Option<Writer>), SaveError> {
        let current = self.with_log(|log| log.map(|it| (it.id(), it.version())));
        let (cluster, version) = current.ok_or(BackupError::Empty)?;
        let writer = Writer::open(store, cluster, version, may_create).await?;
        let writer = writer.filter(|it| may_create || it.has_copy());
        let Some(mut writer) = writer else {
            self.journal.has_copy.store(false, Ordering::Relaxed);
            return Ok((version, None));
        };
        Ok((self.write_snapshot(store, &mut writer).await?, Some(writer)))
    }

    /// Returns the version of the written state.
    async fn write_snapshot(
        &self,
        store: &dyn ObjectStore,
        writer: &mut Writer,
    ) -> Result<ViewVersion, SaveError> {
        let state = self.context.reader.with(LogState::clone);
        let log = state.cluster().ok_or(BackupError::Empty)?;
        // The revision of a reverted state can overtake the saved one.
        if log.outdated().is_some() {
            return Err(SaveError::Superseded);
        }
        let mut rng =
            (self.rng()).map_err(|it| SaveError::Unavailable(Message::from_display(&it)))?;
        let written = writer.write_snapshot(store, &state, &mut rng).await;
        self.journal
            .has_copy
            .store(writer.has_copy(), Ordering::Relaxed);
        written.map(|()| log.version())
    }
}
