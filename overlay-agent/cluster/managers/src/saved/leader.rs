//! Saves each command before the leader commits it.

use std::sync::atomic::{AtomicBool, Ordering};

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
use tokio::{sync::Mutex, time::Instant};

use super::{
    ObjectStore, SaveError,
    decisions::{self, Phase},
    impatient::ImpatientStore,
    intent_log::IntentLogProgress,
    writer::Writer,
};
use crate::{Inner, store::Proposal};

#[derive(Default)]
pub(crate) struct Journal {
    /// Held from saving a command until it is applied, so that the journal has the log's order.
    pub(super) progress: Mutex<Progress>,
    pub(super) is_superseded: AtomicBool,
    /// Whether this manager has seen a copy that a takeover could use.
    pub(super) has_copy: AtomicBool,
}

#[derive(Default)]
pub(super) struct Progress {
    /// The version to which the saved state replays, and its writer. The writer is `None` if the
    /// store has no copy. Each operation takes this value, and returns it only after a success.
    pub tip: Option<(ViewVersion, Option<Writer>)>,
    pub checked_at: Option<Instant>,
    pub phase: Phase,
    /// The last snapshot that [`Inner::catch_up`] has written.
    pub caught_up: Option<(ViewVersion, Snapshot)>,
    /// Whether the log may still commit an earlier command, whose caller has stopped waiting.
    is_unsettled: bool,
    pub intent_log: IntentLogProgress,
}

impl Inner {
    pub(super) fn note_supersession<T>(&self, result: &Result<T, SaveError>) {
        if let Some(is_superseded) = decisions::supersession(result) {
            (self.journal.is_superseded).store(is_superseded, Ordering::Relaxed);
        }
    }

    /// Ends an attempt to save.
    pub(super) fn record_result(
        &self,
        progress: &mut Progress,
        result: Result<(), SaveError>,
    ) -> Result<(), SaveError> {
        let has_copy = self.journal.has_copy.load(Ordering::Relaxed);
        let result = result.map_err(|error| decisions::classify_denial(error, has_copy));
        self.note_supersession(&result);
        progress.phase = Phase::after(&result);
        if progress.phase == Phase::Current {
            (self.context.lacks_saved_state).store(!has_copy, Ordering::Relaxed);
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
        if progress.phase == Phase::Current {
            progress.phase = Phase::Writing;
            let store = ImpatientStore(store);
            let mut result = self.save_command(&store, progress, &proposal).await;
            if result == Err(SaveError::Conflict) {
                result = self.save_command(&store, progress, &proposal).await;
            }
            if let Err(error @ SaveError::Superseded) = self.record_result(progress, result) {
                return Err(self.refusal(error));
            }
        }
        let mut needs_intent_log = progress.phase.needs_catch_up();
        let tip = progress.tip.take().filter(|_| !needs_intent_log);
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
            version.revision += decisions::applied_commands(&result)?;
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
        progress.is_unsettled = decisions::applied_commands(&result).is_none();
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
                && progress.phase.needs_catch_up()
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

    pub(super) async fn compact_if_due(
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

    /// Opens the saved state of this manager's cluster. Also returns the manager's current version.
    pub(super) async fn open_writer(
        &self,
        store: &dyn ObjectStore,
        may_create: bool,
    ) -> Result<(ViewVersion, Option<Writer>), SaveError> {
        let current = self.with_log(|log| log.map(|it| (it.id(), it.version())));
        let (cluster, version) = current.ok_or(BackupError::Empty)?;
        let writer = Writer::open(store, cluster, version, may_create).await?;
        Ok((version, writer))
    }

    /// Reads the head again, and writes a snapshot. Without `may_create`, a store without a copy stays so.
    pub(super) async fn rewrite_saved_state(
        &self,
        store: &dyn ObjectStore,
        may_create: bool,
    ) -> Result<(ViewVersion, Option<Writer>), SaveError> {
        let (version, writer) = self.open_writer(store, may_create).await?;
        let writer = writer.filter(|it| may_create || it.has_copy());
        let Some(mut writer) = writer else {
            self.journal.has_copy.store(false, Ordering::Relaxed);
            return Ok((version, None));
        };
        Ok((self.write_snapshot(store, &mut writer).await?, Some(writer)))
    }

    /// Returns the version of the written state.
    pub(super) async fn write_snapshot(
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
