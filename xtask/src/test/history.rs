//! What is known of each test's last run on this machine: the next one begins with what failed, and then with what
//! takes long.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::task::Task;
use crate::workspace::write_if_changed;

/// How the last run of a task ended.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Past {
    pub seconds: f32,
    pub failed: bool,
}

/// Of all tasks that have run, by [`key`].
#[derive(Debug, Default, PartialEq)]
pub struct History(BTreeMap<String, Past>);

fn key(task: &Task) -> String {
    format!("{}, {}", task.name(), task.place)
}

impl History {
    /// Empty where there is none that can be read: only the order depends on it.
    pub fn load(file: &Path) -> Self {
        let text = fs::read(file).unwrap_or_default();
        Self(serde_json::from_slice(&text).unwrap_or_default())
    }

    pub fn of(&self, task: &Task) -> Option<Past> {
        self.0.get(&key(task)).copied()
    }

    pub fn add(&mut self, task: &Task, past: Past) {
        self.0.insert(key(task), past);
    }

    pub fn save(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_vec(&self.0).context("failed to serialize the test history")?;
        write_if_changed(file, &text).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::super::places::Place;
    use super::super::task::testing::task;
    use super::*;

    #[test]
    fn what_was_saved_is_known_and_what_is_damaged_is_forgotten() {
        let name = format!("overlay-history-{}.json", std::process::id());
        let file = &std::env::temp_dir().join(name);
        let (task, past) = (
            task("a", Place::Here),
            Past {
                seconds: 1.5,
                failed: true,
            },
        );
        let mut history = History::load(file);
        assert_eq!(history.of(&task), None);
        history.add(&task, past);
        history.save(file).expect("a file to write to");
        assert_eq!(History::load(file).of(&task), Some(past));
        fs::write(file, "{\"a").expect("a file to write to");
        assert_eq!(History::load(file), History::default());
        fs::remove_file(file).expect("a file to remove");
    }
}
