//! Stores the duration and result of each test's last run on this machine, so that the next run can
//! start with failed and slow tests.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::task::Task;
use crate::atomic::write_if_changed;

/// The duration and result of a task's most recent run.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct LastRun {
    pub seconds: f32,
    pub failed: bool,
}

/// The most recent run of every task, indexed by [`key`].
#[derive(Debug, Default, PartialEq)]
pub struct TestHistory(BTreeMap<String, LastRun>);

fn key(task: &Task) -> String {
    format!("{}, {}", task.name(), task.env)
}

impl TestHistory {
    /// Loads the history, or returns an empty one if the file is missing or corrupt. This is
    /// harmless, because the history affects only the order of tests.
    pub fn load(file: &Path) -> Self {
        let text = fs::read(file).unwrap_or_default();
        Self(serde_json::from_slice(&text).unwrap_or_default())
    }

    pub fn get(&self, task: &Task) -> Option<LastRun> {
        self.0.get(&key(task)).copied()
    }

    pub fn insert(&mut self, task: &Task, last_run: LastRun) {
        self.0.insert(key(task), last_run);
    }

    pub fn save(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_vec(&self.0).context("failed to serialize the test history")?;
        write_if_changed(file, &text).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::super::environments::TestEnvironment;
    use super::super::task::testing::task;
    use super::*;

    #[test]
    fn test_run_history_round_trips_and_corrupt_file_loads_empty() {
        let name = format!("overlay-history-{}.json", std::process::id());
        let file = &std::env::temp_dir().join(name);
        let (task, last_run) = (
            task("a", TestEnvironment::Host),
            LastRun {
                seconds: 1.5,
                failed: true,
            },
        );
        let mut history = TestHistory::load(file);
        assert_eq!(history.get(&task), None);
        history.insert(&task, last_run);
        history.save(file).expect("a file to write to");
        assert_eq!(TestHistory::load(file).get(&task), Some(last_run));
        fs::write(file, "{\"a").expect("a file to write to");
        assert_eq!(TestHistory::load(file), TestHistory::default());
        fs::remove_file(file).expect("a file to remove");
    }
}
