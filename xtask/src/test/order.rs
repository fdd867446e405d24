//! Orders the tasks from the slowest to the fastest, so that a run does not end with idle CPUs.
//! Unit tests and a few tests related to recent changes move up, so that failures appear early.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::costs::Costs;
use super::task::Task;

/// The share of all tasks' total duration that related tests may take ahead of slower tests. No
/// related test overtakes a task that takes half of this share alone.
const RELATED_SHARE: f32 = 0.05;

/// A task that takes this share of all tasks' total duration would delay the end of the run if it
/// waited for the unit tests.
const CRITICAL_SHARE: f32 = 0.1;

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
    costs: &Costs,
    keywords: &Keywords,
    changed: impl Fn(&Task) -> bool,
) {
    let seconds = |task: &Task| costs.expected_seconds(task);
    let relevance = |task: &Task| (changed(task), keywords.count_matches(&task.name()));
    let total: f32 = tasks.iter().map(seconds).sum();
    let budget = RELATED_SHARE * total;
    tasks.sort_by_cached_key(|task| Reverse(relevance(task)));
    let (mut related, mut spent) = (BTreeSet::new(), 0.0);
    for task in tasks.iter().filter(|it| relevance(it) > (false, 0)) {
        if spent + seconds(task) <= budget {
            spent += seconds(task);
            related.insert((task.name(), task.env));
        }
    }
    tasks.sort_by_cached_key(|task| {
        Reverse((
            // Exclusive tasks come last, so that the run waits only once for the others to end.
            !task.is_exclusive,
            task.is_unit_batch() || seconds(task) > CRITICAL_SHARE * total,
            seconds(task) > budget / 2.0 || related.contains(&(task.name(), task.env)),
            // `f32` does not implement `Ord`.
            seconds(task) as u32,
        ))
    });
}

#[cfg(test)]
mod tests {
    use super::super::costs::Cost;
    use super::super::environments::TestEnvironment;
    use super::super::task::testing::task;
    use super::*;

    /// Sorts tasks with the given names and durations after a change of the Docker driver.
    fn sorted(durations: &[(&str, f32)]) -> Vec<String> {
        let (mut tasks, mut costs) = (Vec::new(), Costs::default());
        for &(name, seconds) in durations {
            let task = task(name, TestEnvironment::Host);
            costs.update([(
                &task,
                Cost {
                    cpu: 0.0,
                    wall: seconds,
                },
            )]);
            tasks.push(task);
        }
        let keywords = Keywords::from_paths(["overlay-agent/integrations/docker/src/lib.rs"]);
        sort(&mut tasks, &costs, &keywords, |it| {
            it.name().starts_with("edited")
        });
        tasks.iter().map(Task::name).collect()
    }

    #[test]
    fn dominant_test_and_unit_tests_run_first_then_the_slowest_then_changed_tests() {
        let order = sorted(&[
            ("quick", 9.0),
            ("long", 50.0),
            ("dominant", 1000.0),
            ("plain_docker", 2.0),
            ("edited", 3.0),
            ("xtask (units)", 1.0),
        ]);
        assert_eq!(
            order,
            [
                "dominant",
                "xtask (units)",
                "long",
                "edited",
                "plain_docker",
                "quick"
            ]
        );
    }

    #[test]
    fn large_change_delays_a_slow_test_only_a_little() {
        let names = Vec::from_iter((0..100).map(|it| format!("edited{it}")));
        let mut durations = Vec::from_iter(names.iter().map(|it| (it.as_str(), 10.0)));
        durations.push(("slow", 20.0));
        assert_eq!(sorted(&durations)[5], "slow");
    }

    #[test]
    fn test_ordering_keywords_from_file_paths_exclude_stop_words() {
        let keywords = Keywords::from_paths(["overlay-agent/core/node/src/attach/leases.rs"]);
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
