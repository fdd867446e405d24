//! What runs first: what failed in the last run, what the change touches, what takes long.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::history::{LastRun, TestHistory};
use super::task::Task;

/// How long a test takes that has never run here, s.
const DEFAULT_DURATION_SECS: f32 = 30.0;

/// Words of paths that say nothing of what a file is about.
const STOP_WORDS: [&str; 12] = [
    "agent", "core", "ebpf", "json", "kernel", "main", "node", "overlay", "plain", "test", "tests",
    "toml",
];

/// What files are about, by their paths: `daemon/docker/endpoints.rs` is about Docker and endpoints.
#[derive(Debug, Default)]
pub struct Keywords(BTreeSet<String>);

impl Keywords {
    pub fn from_paths<'a>(paths: impl IntoIterator<Item = &'a str>) -> Self {
        Self(paths.into_iter().flat_map(extract_keywords).collect())
    }

    /// How many of them a test's name has.
    fn count_matches(&self, name: &str) -> usize {
        let words: BTreeSet<String> = extract_keywords(name).collect();
        words.intersection(&self.0).count()
    }
}

fn extract_keywords(text: &str) -> impl Iterator<Item = String> {
    text.split(|c: char| !c.is_alphanumeric())
        .map(|word| word.trim_end_matches('s').to_lowercase())
        .filter(|word| word.len() > 3 && !STOP_WORDS.contains(&word.as_str()))
}

/// Puts tasks into the order in which workers take them. `changed` tells whether a task's own source has changed.
pub fn sort(
    tasks: &mut [Task],
    history: &TestHistory,
    keywords: &Keywords,
    changed: impl Fn(&Task) -> bool,
) {
    tasks.sort_by_cached_key(|task| {
        let last_run = history.get(task).unwrap_or(LastRun {
            seconds: DEFAULT_DURATION_SECS,
            failed: false,
        });
        let source_changed = changed(task);
        let keyword_matches = keywords.count_matches(&task.name());
        // Whole seconds are exact enough, and can be compared.
        Reverse((
            last_run.failed,
            source_changed,
            keyword_matches,
            last_run.seconds as u32,
        ))
    });
}

#[cfg(test)]
mod tests {
    use super::super::environments::TestEnvironment;
    use super::super::task::testing::task;
    use super::*;

    #[test]
    fn sorts_failed_then_changed_then_longest() {
        let names = ["quick", "long", "plain_docker", "edited", "failed"];
        let mut tasks = names.map(|name| task(name, TestEnvironment::Host));
        let mut history = TestHistory::default();
        for (task, (seconds, failed)) in tasks.iter().zip([
            (1.0, false),
            (100.0, false),
            (2.0, false),
            (3.0, false),
            (4.0, true),
        ]) {
            history.insert(task, LastRun { seconds, failed });
        }
        let keywords = Keywords::from_paths(["overlay-agent/src/daemon/docker/mod.rs"]);
        sort(&mut tasks, &history, &keywords, |task| {
            task.name() == "edited"
        });
        let order = tasks.map(|task| task.name());
        assert_eq!(order, ["failed", "edited", "plain_docker", "long", "quick"]);
    }

    #[test]
    fn path_keywords_exclude_stop_words() {
        let keywords = Keywords::from_paths(["overlay-agent/core/src/node/attach/leases.rs"]);
        assert_eq!(
            keywords.0,
            BTreeSet::from(["attach", "lease"].map(str::to_owned))
        );
        assert_eq!(
            keywords.count_matches("plain_addresses::a_lease_is_kept"),
            1
        );
    }
}
