//! Repairs the saved state between commands, and catches up after deferred saves.

use std::{convert::Infallible, sync::atomic::Ordering, time::Duration};

use overlay_cluster::replicated::{backup::BackupError, intent_log::has_old_manager};
use overlay_primitives::diagnostic::Message;
use tokio::time::{Instant, sleep};

use super::{
    ObjectStore, SaveError,
    decisions::{self, Fallback, Phase},
    impatient::{ImpatientStore, WRITE_TIMEOUT, delayed_error},
    leader::Progress,
};
use crate::{ClusterManager, Inner};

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

impl ClusterManager {
    /// Makes the saved state equal to this leader's state, or clears it. The leader calls this every few
    /// seconds. It replaces another cluster's state.
    pub async fn save_state(&self, mode: SaveMode) -> Result<(), SaveError> {
        let inner = &self.0;
        let Some(store) = inner.context.setup.object_store.as_deref() else {
            return Ok(());
        };
        let (phase, fallback) = inner.prepare_save(store).await?;
        let saved = async {
            if phase.needs_catch_up() {
                inner.catch_up(store, mode, fallback).await?;
            }
            inner.repair(store, mode).await
        };
        saved.await.map_err(|error| fallback.classify(error))
    }

    /// Returns whether this manager is a leader whose last attempt to save has found a newer state.
    pub fn is_superseded(&self) -> bool {
        self.is_leader() && self.0.journal.is_superseded.load(Ordering::Relaxed)
    }
}

impl Inner {
    /// Confirms the leadership, and updates the intent log. Commands wait meanwhile.
    async fn prepare_save(&self, store: &dyn ObjectStore) -> Result<(Phase, Fallback), SaveError> {
        // Only a commit shows that a new leader has applied every earlier command.
        let at = self.with_log(|log| log.map(|it| it.time()));
        let _writes = self.write_gate.read().await;
        let confirmed = self.ensure_own_branch(at.ok_or(BackupError::Empty)?).await;
        confirmed.map_err(|error| SaveError::Unavailable(Message::from_display(&error)))?;
        let progress = &mut *self.journal.progress.lock().await;
        let is_deferred = progress.phase.needs_catch_up();
        let synced = self
            .sync_intent_log(store, &mut progress.intent_log, is_deferred)
            .await;
        if is_deferred || synced.is_err() {
            self.note_supersession(&synced);
        }
        // Joins need the intent log, so no denial of it is acceptable.
        let is_full = synced.map_err(|error| decisions::classify_denial(error, true))?;
        let has_old_manager = self.with_log(|log| log.is_some_and(has_old_manager));
        Ok((progress.phase, Fallback::new(is_full, has_old_manager)))
    }

    /// Writes a snapshot while commands continue. Succeeds if the store is fast enough for the journal.
    async fn catch_up(
        &self,
        store: &dyn ObjectStore,
        mode: SaveMode,
        fallback: Fallback,
    ) -> Result<(), SaveError> {
        let result = tokio::select! {
            result = self.write_deferred(store, mode, fallback) => result,
            never = self.flush_intent_log(store) => match never {},
        };
        self.record_result(&mut *self.journal.progress.lock().await, result)
    }

    /// Checks the saved state, and rewrites it if necessary. Commands wait meanwhile.
    async fn repair(&self, store: &dyn ObjectStore, mode: SaveMode) -> Result<(), SaveError> {
        let _writes = self.write_gate.read().await;
        let progress = &mut *self.journal.progress.lock().await;
        progress.phase = Phase::Writing;
        let store = ImpatientStore(store);
        let result = self.repair_saved_state(&store, progress, mode).await;
        if let Some((version, Some(_))) = &progress.tip {
            progress.intent_log.saved = Some(*version);
        }
        self.record_result(progress, result)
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

    async fn write_deferred(
        &self,
        store: &dyn ObjectStore,
        mode: SaveMode,
        fallback: Fallback,
    ) -> Result<(), SaveError> {
        let (_, writer) = self.open_writer(store, mode == SaveMode::Save).await?;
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
        let current = self.with_log(|log| log.map(|it| it.version()));
        let needed = current.zip(writer.saved.head.snapshot.clone());
        if is_slow && needed.is_some() && needed == caught_up {
            return Err(delayed_error());
        }
        let written = self.write_snapshot(store, &mut writer).await;
        if written.as_ref().is_err_and(|it| fallback.must_clear(it)) {
            writer.clear(store).await?;
            self.journal.has_copy.store(false, Ordering::Relaxed);
        }
        let version = written?;
        let progress = &mut *self.journal.progress.lock().await;
        progress.caught_up = Some(version).zip(writer.saved.head.snapshot.clone());
        progress.intent_log.saved = Some(version);
        if is_slow {
            return Err(delayed_error());
        }
        progress.tip = Some((version, Some(writer)));
        Ok(())
    }

    async fn repair_saved_state(
        &self,
        store: &dyn ObjectStore,
        progress: &mut Progress,
        mode: SaveMode,
    ) -> Result<(), SaveError> {
        let tip = progress.tip.take();
        if mode == SaveMode::Clear {
            let (current, writer) = self.open_writer(store, false).await?;
            if let Some(mut writer) = writer {
                writer.clear(store).await?;
            }
            self.journal.has_copy.store(false, Ordering::Relaxed);
            progress.tip = Some((current, None));
            return Ok(());
        }
        let current = self.with_log(|log| log.map(|it| it.version()));
        let current = current.ok_or(BackupError::Empty)?;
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
}
