//! Orders the tests so that failures appear early: previously failed tests first, then tests
//! related to recent changes, then the slowest tests.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::history::{LastRun, TestHistory};
use super::task::Task;

/// The assumed duration of a test that has never run on this machine.
const DEFAULT_DURATION_SECS: f32 = 30.0;

/// Words in file paths that are too common to indicate a file's topic.
const STOP_WORDS: [&str; 12] = [
    "agent", "core", "ebpf", "json", "kernel", "main", "node", "overlay", "plain", "test", "tests",
    "toml",
];

/// Topic words extracted from file paths. For example, `daemon/docker/endpoints.rs` yields
/// `daemon`, `docker` and `endpoint`.
#[derive(Debug, Default)]
pub struct Keywords(BTreeSet<String>);

impl Keywords {
    pub fn from_paths<'a>(paths: impl IntoIterator<Item = &'a str>) -> Self {
        Self(paths.into_iter().flat_map(extract_keywords).collect())
    }

    /// Counts the keywords that occur in the test name `name`.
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

/// Sorts `tasks` into the order in which they should start. `changed` returns whether a task's own
/// source has changed.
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
        // Truncate the duration to whole seconds, because `f32` does not implement `Ord`.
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
    fn failed_tests_run_first_then_changed_tests_then_the_slowest() {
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
    fn test_ordering_keywords_from_file_paths_exclude_stop_words() {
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
