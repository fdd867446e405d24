//! Reads and writes the leader's [intent log](overlay_cluster::replicated::intent_log).

use std::{sync::atomic::Ordering, time::Duration};

use overlay_cluster::replicated::{
    backup::BackupError,
    intent_log::{Author, Entry, IntentLog, NoRoom},
    saved::Head,
    view::ViewVersion,
};
use overlay_primitives::diagnostic::Message;
use tokio::time::Instant;

use super::{ObjectStore, SaveError, SavedState, StoredIntentLog};
use crate::Inner;

/// After a failure, joins and leases do not contact the store for this long.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Like [`RETRY_DELAY`], for evictions and edits. A batch of evictions must not wait for one timeout each.
const OPTIONAL_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct IntentLogProgress {
    /// The newest version that this manager has saved completely.
    pub saved: Option<ViewVersion>,
    /// The entries that the store has not accepted, and whose commands have continued anyway.
    pub unrecorded: Vec<Entry>,
    /// The last intent log that this manager has written. It replaces a deleted one.
    written: Option<IntentLog>,
    /// Whether the store had no intent log when it was last read.
    is_absent: bool,
    failure: Option<(SaveError, Instant)>,
}

impl Inner {
    /// Adds the unrecorded entries and `entries` to the intent log. `is_required` is set for a join or a lease.
    pub(super) async fn record(
        &self,
        store: &dyn ObjectStore,
        progress: &mut IntentLogProgress,
        entries: &[Entry],
        is_required: bool,
    ) -> Result<(), SaveError> {
        let delay = if is_required {
            RETRY_DELAY
        } else {
            OPTIONAL_RETRY_DELAY
        };
        if let Some((error, at)) = &progress.failure
            && at.elapsed() < delay
        {
            return Err(error.clone());
        }
        let mut result = self.try_record(store, progress, entries, is_required).await;
        if result == Err(SaveError::Conflict) {
            result = self.try_record(store, progress, entries, is_required).await;
        }
        let failure = result.clone().err().filter(|it| *it != SaveError::Conflict);
        progress.failure = failure.map(|it| (it, Instant::now()));
        result?.map_err(|it| SaveError::Unavailable(Message::from_display(&it)))
    }

    /// The outer error is a failure of the store.
    async fn try_record(
        &self,
        store: &dyn ObjectStore,
        progress: &mut IntentLogProgress,
        entries: &[Entry],
        is_required: bool,
    ) -> Result<Result<(), NoRoom>, SaveError> {
        let author = self.author()?;
        // Without a head, no takeover is possible, and the first snapshot will have the command.
        if self.check_head(store, &author).await?.is_none() {
            return Ok(Ok(()));
        }
        let (stored, intent_log) = open(store, progress, &author).await?;
        let mut intent_log = intent_log.unwrap_or(IntentLog::new(author.cluster));
        if is_required && let Err(error) = intent_log.check_room(entries) {
            return Ok(Err(error));
        }
        let entries = [progress.unrecorded.as_slice(), entries].concat();
        if !intent_log.add(&author, &entries) {
            return Ok(Err(NoRoom::Full));
        }
        write(store, progress, &stored, Some(intent_log)).await?;
        progress.unrecorded.clear();
        // A host of release 0.7 fences only the head.
        self.check_head(store, &author).await.map(|_| Ok(()))
    }

    /// Fails if a takeover has fenced the intent log. Returns whether the intent log has an entry that was never
    /// committed, and that would override the next command in the journal.
    pub(super) async fn check_intent_log(
        &self,
        store: &dyn ObjectStore,
        progress: &mut IntentLogProgress,
    ) -> Result<bool, SaveError> {
        let author = self.author()?;
        let (_, intent_log) = open(store, progress, &author).await?;
        Ok(intent_log.is_some_and(|it| it.reaches(author.version)))
    }

    /// Adds the unrecorded entries, and removes the saved ones. Returns whether the intent log is full.
    pub(super) async fn sync_intent_log(
        &self,
        store: &dyn ObjectStore,
        progress: &mut IntentLogProgress,
        is_deferred: bool,
    ) -> Result<bool, SaveError> {
        let has_work = progress.failure.is_some() || !progress.unrecorded.is_empty();
        if !is_deferred && progress.is_absent && !has_work {
            return Ok(false);
        }
        let author = self.author()?;
        let head = self.check_head(store, &author).await?;
        let (stored, mut intent_log) = open(store, progress, &author).await?;
        if head.is_none_or(|it| it.snapshot.is_none()) {
            (intent_log, progress.unrecorded) = (None, Vec::new());
        }
        if let Some(saved) = progress.saved {
            progress.unrecorded.retain(|it| it.version >= saved);
            intent_log = intent_log.and_then(|it| it.prune(saved));
        }
        let is_added = !progress.unrecorded.is_empty()
            && (intent_log.get_or_insert(IntentLog::new(author.cluster)))
                .add(&author, &progress.unrecorded);
        let is_full = intent_log.as_ref().is_some_and(IntentLog::is_full);
        if intent_log != stored.content || (is_deferred && progress.failure.is_some()) {
            write(store, progress, &stored, intent_log).await?;
        } else {
            progress.written = intent_log;
        }
        if is_added {
            progress.unrecorded.clear();
        }
        progress.failure = None;
        Ok(is_full)
    }

    fn author(&self) -> Result<Author, SaveError> {
        let leadership = self.log.leadership();
        if !leadership.is_leader {
            return Err(SaveError::Conflict);
        }
        let author = self.with_log(|log| {
            log.map(|it| Author {
                cluster: it.id(),
                version: it.version(),
                term: leadership.term,
            })
        });
        Ok(author.ok_or(BackupError::Empty)?)
    }

    /// Returns the cluster's head, if the store has one. Fails if that head is newer than this manager's
    /// state.
    async fn check_head(
        &self,
        store: &dyn ObjectStore,
        author: &Author,
    ) -> Result<Option<Head>, SaveError> {
        let saved = match SavedState::read_head(store).await {
            Err(SaveError::Denied(_)) if !self.journal.has_copy.load(Ordering::Relaxed) => None,
            saved => saved?,
        };
        let head = (saved.map(|it| it.head)).filter(|it| it.cluster == author.cluster);
        let copy = head.as_ref().filter(|it| it.snapshot.is_some());
        (self.journal.has_copy).store(copy.is_some(), Ordering::Relaxed);
        let is_outdated = self.with_log(|log| log.is_some_and(|it| it.outdated().is_some()));
        match copy.is_some_and(|it| is_outdated || it.version > author.version) {
            true => Err(SaveError::Superseded),
            false => Ok(head),
        }
    }
}

/// Returns the stored intent log, and the intent log on which `author` continues.
async fn open(
    store: &dyn ObjectStore,
    progress: &mut IntentLogProgress,
    author: &Author,
) -> Result<(StoredIntentLog, Option<IntentLog>), SaveError> {
    let stored = StoredIntentLog::read(store, author.cluster).await?;
    let intent_log = stored.content.clone().or_else(|| progress.written.clone());
    progress.is_absent = intent_log.is_none();
    match intent_log.as_ref().is_some_and(|it| it.overrules(author)) {
        true => Err(SaveError::Superseded),
        false => Ok((stored, intent_log)),
    }
}

async fn write(
    store: &dyn ObjectStore,
    progress: &mut IntentLogProgress,
    stored: &StoredIntentLog,
    intent_log: Option<IntentLog>,
) -> Result<(), SaveError> {
    let content = intent_log
        .as_ref()
        .map(IntentLog::encode)
        .unwrap_or_default();
    progress.is_absent = false;
    store.write_intent_log(&stored.revision, &content).await?;
    progress.written = intent_log;
    Ok(())
}
