//! Saves each command before the leader commits it, and repairs the saved state between commands.

use std::{
    convert::Infallible,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use overlay_cluster::replicated::{
    backup::BackupError,
    command::{Command, CommandOutcome},
    intent_log::{Entry, has_old_manager},
    saved::{Snapshot, must_be_saved},
    state::LogState,
    view::ViewVersion,
};
use overlay_control::member::CommandProposalError;
use overlay_primitives::diagnostic::Message;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};

use super::{
    ObjectStore, SaveError,
    impatient::{ImpatientStore, WRITE_TIMEOUT, delayed_error},
    intent_log::IntentLogProgress,
    writer::Writer,
};
use crate::{ClusterManager, Inner, store::Proposal};

/// Interval between attempts to add missing entries to the intent log during a slow snapshot.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);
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
    pub(super) has_copy: AtomicBool,
}

#[derive(Default)]
struct Progress {
    /// The version to which the saved state replays, and its writer. The writer is `None` if the
    /// store has no copy. Each operation takes this value, and returns it only after a success.
    tip: Option<(ViewVersion, Option<Writer>)>,
    checked_at: Option<Instant>,
    /// Whether commands go to the intent log, and only [`Inner::catch_up`] writes the saved state. It is also
    /// set during each attempt to save, whose caller can give up.
    is_deferred: bool,
    /// The last snapshot that [`Inner::catch_up`] has written.
    caught_up: Option<(ViewVersion, Snapshot)>,
    /// Whether the log may still commit an earlier command, whose caller has stopped waiting.
    is_unsettled: bool,
    intent_log: IntentLogProgress,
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
        let writes = inner.write_gate.read().await;
        let confirmed = inner.ensure_own_branch(at.ok_or(BackupError::Empty)?).await;
        confirmed.map_err(|error| SaveError::Unavailable(Message::from_display(&error)))?;
        let mut progress = inner.journal.progress.lock().await;
        let is_deferred = progress.is_deferred;
        let synced = inner
            .sync_intent_log(store, &mut progress.intent_log, is_deferred)
            .await;
        if is_deferred || synced.is_err() {
            inner.note_supersession(&synced);
        }
        let is_full = synced.map_err(|error| match error {
            SaveError::Denied(cause) => SaveError::Unavailable(cause),
            error => error,
        })?;
        let may_defer = !is_full && !inner.with_log(|log| log.is_some_and(has_old_manager));
        let classify = |error| match error {
            SaveError::Unavailable(cause) if may_defer => SaveError::Deferred(cause),
            error => error,
        };
        drop((progress, writes));
        if is_deferred {
            let result = tokio::select! {
                result = inner.catch_up(store, mode) => result,
                never = inner.flush_intent_log(store) => match never {},
            };
            let progress = &mut *inner.journal.progress.lock().await;
            inner.record_result(progress, result).map_err(classify)?;
        }
        let _writes = inner.write_gate.read().await;
        let progress = &mut *inner.journal.progress.lock().await;
        progress.is_deferred = true;
        let store = ImpatientStore(store);
        let result = inner.repair_saved_state(&store, progress, mode).await;
        if let Some((version, Some(_))) = &progress.tip {
            progress.intent_log.saved = Some(*version);
        }
        inner.record_result(progress, result).map_err(classify)
    }

    /// Returns whether this manager is a leader whose last attempt to save has found a newer state.
    pub fn is_superseded(&self) -> bool {
        self.is_leader() && self.0.journal.is_superseded.load(Ordering::Relaxed)
    }
}

impl Inner {
    /// A failed request shows nothing about the saved version.
    fn note_supersession<T>(&self, result: &Result<T, SaveError>) {
        if let Ok(_) | Err(SaveError::Superseded) = result {
            (self.journal.is_superseded).store(result.is_err(), Ordering::Relaxed);
        }
    }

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
        self.note_supersession(&result);
        progress.is_deferred = true;
        if let Ok(()) | Err(SaveError::Denied(_) | SaveError::TooLarge(_)) = result {
            progress.is_deferred = false;
            self.context
                .lacks_saved_state
                .store(!has_copy, Ordering::Relaxed);
        }
        result
    }

    /// Like [`Self::append`], but first saves the command if there is a store. If the intent log fails too,
    /// only the commands that [must be saved](must_be_saved) are refused.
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
        if self.journal.is_superseded.load(Ordering::Relaxed) {
            return Err(self.refusal(SaveError::Superseded));
        }
        if !progress.is_deferred {
            progress.is_deferred = true;
            let store = ImpatientStore(store);
            let mut result = self.save_command(&store, progress, &proposal).await;
            if result == Err(SaveError::Conflict) {
                result = self.save_command(&store, progress, &proposal).await;
            }
            if let Err(error @ SaveError::Superseded) = self.record_result(progress, result) {
                return Err(self.refusal(error));
            }
        }
        let tip = progress.tip.take().filter(|_| !progress.is_deferred);
        let mut needs_intent_log = progress.is_deferred;
        if must_be_saved(&proposal.command) && matches!(tip, Some((_, Some(_)))) {
            let checked = self.check_intent_log(store, &mut progress.intent_log).await;
            needs_intent_log = checked.map_err(|error| self.refusal(error))?;
        }
        if needs_intent_log {
            // The journal's version is unknown if this step commits a command of its own.
            return self.record_and_append(store, progress, proposal).await;
        }
        let result = self.append_tracked(progress, proposal).await;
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

    fn refusal(&self, error: SaveError) -> CommandProposalError {
        let message = Message::from_display(&error);
        self.note_supersession::<()>(&Err(error));
        CommandProposalError::Store(message)
    }

    async fn append_tracked(
        &self,
        progress: &mut Progress,
        proposal: Proposal,
    ) -> Result<CommandOutcome, CommandProposalError> {
        progress.is_unsettled = true;
        let result = self.append(proposal).await;
        progress.is_unsettled = !matches!(result, Ok(_) | Err(CommandProposalError::Log(_)));
        result
    }

    /// Like [`Self::append`], but first adds the command's result to the intent log.
    async fn record_and_append(
        &self,
        store: &dyn ObjectStore,
        progress: &mut Progress,
        proposal: Proposal,
    ) -> Result<CommandOutcome, CommandProposalError> {
        let is_required = must_be_saved(&proposal.command);
        // An entry overrides all earlier ones, so its result must follow from the final state.
        if is_required
            && progress.is_unsettled
            && let Some(at) = self.with_log(|log| log.map(|it| it.time()))
        {
            let command = Command::ConfirmTime;
            self.append_tracked(progress, Proposal { at, command })
                .await?;
        }
        let plan = |state: &LogState| Entry::for_command(state, proposal.at, &proposal.command);
        let mut entries = self.context.reader.with(plan)?;
        if !entries.is_empty() {
            if is_required
                && progress.is_deferred
                && self.with_log(|log| log.is_some_and(has_old_manager))
            {
                let message = Message::from(
                    "the cluster state cannot be saved, and a manager of release 0.7 needs that state",
                );
                let message = message.with_remedy("run `overlay status` on the leader");
                return Err(CommandProposalError::Store(message));
            }
            match self
                .record(store, &mut progress.intent_log, &entries, is_required)
                .await
            {
                Ok(()) => entries.clear(),
                Err(error) if is_required || error == SaveError::Superseded => {
                    return Err(self.refusal(error));
                }
                Err(_) => {}
            }
        }
        progress.intent_log.unrecorded.append(&mut entries);
        self.append_tracked(progress, proposal).await
    }

    async fn flush_intent_log(&self, store: &dyn ObjectStore) -> Infallible {
        loop {
            sleep(FLUSH_INTERVAL).await;
            let progress = &mut self.journal.progress.lock().await.intent_log;
            if !progress.unrecorded.is_empty() {
                // The next pass reports a failure.
                let _failed = self.record(store, progress, &[], false).await;
            }
        }
    }

    /// Writes a snapshot while commands continue. Succeeds if the store is fast enough for the journal.
    async fn catch_up(&self, store: &dyn ObjectStore, mode: SaveMode) -> Result<(), SaveError> {
        let current = || self.with_log(|log| log.map(|it| (it.id(), it.version())));
        let (cluster, version) = current().ok_or(BackupError::Empty)?;
        let writer = Writer::open(store, cluster, version, mode == SaveMode::Save).await?;
        let Some(mut writer) = writer else {
            return Ok(());
        };
        if mode == SaveMode::Clear {
            return writer.clear(store).await;
        }
        let started = Instant::now();
        writer.saved.write(store).await?;
        let is_slow = started.elapsed() >= WRITE_TIMEOUT;
        // A command that has found no head is not in the intent log. It holds this lock until it is applied.
        let caught_up = self.journal.progress.lock().await.caught_up.clone();
        let needed = (current().map(|it| it.1)).zip(writer.saved.head.snapshot.clone());
        if is_slow && needed.is_some() && needed == caught_up {
            return Err(delayed_error());
        }
        let version = self.write_snapshot(store, &mut writer).await?;
        let progress = &mut *self.journal.progress.lock().await;
        progress.caught_up = Some(version).zip(writer.saved.head.snapshot.clone());
        progress.intent_log.saved = Some(version);
        if is_slow {
            return Err(delayed_error());
        }
        progress.tip = Some((version, Some(writer)));
        Ok(())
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
