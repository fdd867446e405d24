//! The committed CPU cost of each test that CI runs. A check holds their sum under a limit, so a new
//! test has to pay for itself.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::task::Task;
use crate::atomic::write_if_changed;

/// The file's path in the workspace.
const FILE: &str = "tests/cpu_costs.json";

/// Maximum sum of all costs, in CPU-seconds. Lower it when tests get cheaper, and never raise it.
const MAX_CPU_SECONDS: u32 = 2400;

/// CPU-seconds by [`Task::cost_name`], summed over all kernels on which a test runs.
#[derive(Debug, Default, PartialEq)]
pub struct Costs(BTreeMap<String, f32>);

impl Costs {
    pub fn load(root: &Path) -> Result<Self> {
        let text = fs::read(root.join(FILE)).with_context(|| format!("failed to read {FILE}"))?;
        let costs = serde_json::from_slice(&text);
        Ok(Self(
            costs.with_context(|| format!("failed to parse {FILE}"))?,
        ))
    }

    fn get(&self, task: &Task) -> Option<f32> {
        self.0.get(&task.cost_name()).copied()
    }

    /// Replaces the costs of the tests in `measured`, which has the CPU-seconds of each run.
    pub fn update<'a>(&mut self, measured: impl IntoIterator<Item = (&'a Task, f32)>) {
        let mut sums = BTreeMap::<_, f32>::new();
        for (task, seconds) in measured {
            *sums.entry(task.cost_name()).or_default() += seconds;
        }
        let round = |seconds: f32| (seconds * 10.0).round() / 10.0;
        (self.0).extend(sums.into_iter().map(|(name, it)| (name, round(it))));
    }

    pub fn save(&self, root: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(&self.0)? + "\n";
        write_if_changed(&root.join(FILE), text.as_bytes()).map(drop)
    }

    /// Fails if one of the `tasks` has no cost, or if all costs together exceed the limit.
    pub fn check(&self, tasks: &[Task]) -> Result<()> {
        let unknown = tasks.iter().filter(|it| self.get(it).is_none());
        let mut unknown = Vec::from_iter(unknown.map(Task::cost_name));
        unknown.sort();
        unknown.dedup();
        ensure!(
            unknown.is_empty(),
            "{FILE} has no cost for {}: measure each with `cargo xtask test NAME --save-costs`",
            unknown.join(", ")
        );
        let total: f32 = self.0.values().sum();
        ensure!(
            total <= MAX_CPU_SECONDS as f32,
            "the tests in {FILE} cost {total:.0} CPU-seconds, and the limit is {MAX_CPU_SECONDS}: \
             make other tests cheaper, and remove the entries of deleted tests"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::environments::TestEnvironment;
    use super::super::task::testing::task;
    use super::*;

    #[test]
    fn unmeasured_test_and_excessive_total_are_rejected() {
        let tasks = ["units", "doctests"].map(|it| task(it, TestEnvironment::Host));
        let (mut costs, limit) = (Costs::default(), MAX_CPU_SECONDS as f32);
        costs.update([(&tasks[0], limit - 3.0), (&tasks[0], 2.0)]);
        let error = costs.check(&tasks).unwrap_err().to_string();
        assert!(error.contains("no cost for doctests:"), "{error}");

        costs.update([(&tasks[1], 2.0)]);
        let error = costs.check(&tasks).unwrap_err().to_string();
        assert!(error.contains("make other tests cheaper"), "{error}");

        costs.update([(&tasks[1], 1.0)]);
        costs.check(&tasks).unwrap();
    }
}
