//! Stores the cost and result of each test's last run on this machine, so that the next run can
//! start with failed and slow tests.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::environments::TestEnvironment;
use super::reporter::TaskResult;
use super::task::{Task, TestFilter};
use crate::atomic::write_if_changed;

/// The duration and result of a task's most recent run.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct LastRun {
    pub seconds: f32,
    /// `None` in a history that an earlier release wrote.
    pub cpu_seconds: Option<f32>,
    pub failed: bool,
}

/// The most recent run of every task, indexed by [`key`].
#[derive(Debug, Default, PartialEq)]
pub struct TestHistory(BTreeMap<String, LastRun>);

fn key(task: &Task) -> String {
    let long = if task.is_long { ", long" } else { "" };
    // A filtered run must not replace the duration of the whole module.
    let count = match &task.tests {
        TestFilter::Named(names) if names.len() > 1 => format!(", {} tests", names.len()),
        _ => String::new(),
    };
    format!("{}, {}{long}{count}", task.name(), task.env)
}

impl TestHistory {
    /// Loads the history, or returns an empty one if the file is missing or corrupt. This is
    /// harmless, because the history affects only when tests start.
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

    pub fn record(&mut self, task: &Task, result: &TaskResult) {
        // A retry may run only some of the task's tests.
        let (TaskResult::Single(first) | TaskResult::Retried(first, _)) = result;
        let last_run = LastRun {
            seconds: first.outcome.duration.as_secs_f32(),
            cpu_seconds: Some(first.cpu_time.as_secs_f32()),
            failed: !result.last_attempt().outcome.is_success(),
        };
        self.insert(task, last_run);
    }

    /// Returns the duration of the task's last run, or else a typical duration for its kind.
    pub fn expected_seconds(&self, task: &Task) -> f32 {
        let module = task.binary.name.as_str();
        let typical = match module {
            "vm_soak" => 1800.0,
            _ if task.is_emulated() || module.contains("kubernetes") => 150.0,
            _ if task.may_run_multiple_tests() || module.contains("docker") => 60.0,
            _ if task.is_long && module.contains("ansible") => 300.0,
            _ => 15.0,
        };
        let slowdown = if task.env == TestEnvironment::Host {
            1.0
        } else {
            2.0
        };
        self.get(task).map_or(typical * slowdown, |it| it.seconds)
    }

    /// Returns the average number of CPUs that the task's last run used, or else one CPU.
    pub fn expected_cpus(&self, task: &Task) -> f32 {
        let share = |it: LastRun| Some(it.cpu_seconds? / it.seconds.max(0.1));
        self.get(task).and_then(share).unwrap_or(1.0)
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
                cpu_seconds: Some(0.5),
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
