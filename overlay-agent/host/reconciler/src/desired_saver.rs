//! Saves the desired data plane to the run directory without delaying changes.

use std::{
    path::PathBuf,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use overlay_dataplane::desired::{DataPlane, DataPlaneSettings};
use overlay_policy::PolicySet;
use overlay_storage::last_desired::DesiredRecord;

/// Minimum and maximum delay between a change and the start of the write.
const MIN_DELAY: Duration = Duration::from_millis(500);
const MAX_DELAY: Duration = Duration::from_secs(15);
/// The delay per BPF map entry. It is about 50 times the time needed to write the entry's source.
const DELAY_PER_ENTRY: Duration = Duration::from_micros(32);
/// The factor by which continuous changes can extend the delay of [`DesiredSaver::schedule_lazily`].
const LAZY_FACTOR: u32 = 4;

/// Writes the file that `overlay dataplane show` and a restarted agent read.
pub struct DesiredSaver {
    directory: PathBuf,
    /// When the next write is due, or `None` if no change is unsaved.
    due_at: Option<Instant>,
    /// The time beyond which further changes cannot postpone the write.
    deadline: Option<Instant>,
    writer: Option<JoinHandle<()>>,
}

impl DesiredSaver {
    pub const fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            due_at: None,
            deadline: None,
            writer: None,
        }
    }

    pub const fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    /// Schedules a write after a change. The delay grows with `entries`, the number of map entries.
    pub fn schedule(&mut self, entries: usize) {
        self.schedule_at(Instant::now(), entries, 1);
    }

    /// Like [`Self::schedule`], but further lazy changes postpone the write up to a limit.
    pub fn schedule_lazily(&mut self, entries: usize) {
        self.schedule_at(Instant::now(), entries, LAZY_FACTOR);
    }

    fn schedule_at(&mut self, now: Instant, entries: usize, max_factor: u32) {
        let delay = DELAY_PER_ENTRY * u32::try_from(entries).unwrap_or(u32::MAX);
        let after = |factor: u32| now + (delay * factor).clamp(MIN_DELAY, MAX_DELAY * factor);
        let latest = after(max_factor);
        let deadline = self.deadline.map_or(latest, |it| it.min(latest));
        self.deadline = Some(deadline);
        self.due_at = Some(deadline.min(after(1)));
    }

    /// Starts a write on another thread. Postpones it if the previous write is still running.
    /// `previous` is the argument of [`DesiredRecord::new`].
    pub fn save_in_background(&mut self, desired: &DataPlane, previous: &[DataPlaneSettings]) {
        self.due_at = Some(Instant::now() + MIN_DELAY);
        if self.writer.as_ref().is_some_and(|it| !it.is_finished()) {
            return;
        }
        let (desired, previous) = (desired.clone(), previous.to_vec());
        let directory = self.directory.clone();
        let writer = thread::Builder::new().name("save".into()).spawn(move || {
            if let Err(error) = DesiredRecord::new(&desired, &previous).write(&directory) {
                warn(&error);
            }
        });
        match writer {
            Ok(writer) => (self.writer, self.due_at, self.deadline) = (Some(writer), None, None),
            Err(error) => warn(&error),
        }
    }

    /// Waits for a running write and cancels a scheduled one, so that the caller can replace or
    /// remove the file. Returns whether a write was scheduled.
    pub fn stop(&mut self) -> bool {
        if let Some(writer) = self.writer.take() {
            let _panicked = writer.join();
        }
        self.deadline = None;
        self.due_at.take().is_some()
    }
}

/// Whether `new` replaces or removes an identity. A restarted agent would allow connections by the
/// outdated one, whereas no selector matches an identity that is missing from the file.
pub fn outdates_identities(old: &PolicySet, new: &PolicySet) -> bool {
    let mut changes = old.identities.diff(&new.identities);
    changes.any(|change| change.old.is_some())
}

pub fn warn(error: &dyn std::fmt::Display) {
    tracing::warn!(%error, "failed to save the desired state; `overlay dataplane show` will use an outdated \
         one");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds from the start until the write, after changes at the given seconds.
    fn due_after(entries: usize, changes: &[(u64, u32)]) -> u128 {
        let (mut saver, start) = (DesiredSaver::new(PathBuf::new()), Instant::now());
        for &(second, factor) in changes {
            saver.schedule_at(start + Duration::from_secs(second), entries, factor);
        }
        (saver.due_at().unwrap() - start).as_millis()
    }

    #[test]
    fn only_a_replaced_or_removed_identity_outdates_the_saved_ones() {
        use overlay_dataplane::testing;
        use overlay_policy::Identity;

        let endpoint = testing::local(4096, 1);
        let [none, web, db] = [None, Some("web"), Some("db")].map(|app| {
            let identity = app.map(|app| Identity::from_labels([("app", app)]).into());
            let mut set = PolicySet::default();
            set.identities.set((endpoint.vni, endpoint.mac), identity);
            set
        });
        assert!(!outdates_identities(&none, &web));
        assert!(outdates_identities(&web, &db));
        assert!(outdates_identities(&web, &none));
    }

    #[test]
    fn only_lazy_changes_in_a_large_cluster_postpone_the_write() {
        let (large, lazy) = (1_000_000, |second: u64| (second, LAZY_FACTOR));
        assert_eq!(due_after(large, &[lazy(0)]), 15_000);
        assert_eq!(due_after(large, &[0, 10].map(lazy)), 25_000);
        assert_eq!(due_after(large, &[0, 14, 28, 42, 56].map(lazy)), 60_000);
        assert_eq!(due_after(large, &[lazy(0), (5, 1), lazy(14)]), 20_000);
        assert_eq!(due_after(100, &[0, 1].map(lazy)), 500);
    }
}
