//! The committed cost of each test that CI runs. The scheduler starts tests by these costs, and a
//! check holds their sum under a limit, so a new test has to pay for itself.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::task::Task;
use crate::atomic::write_if_changed;

/// The file's path in the workspace.
const FILE: &str = "tests/cpu_costs.json";

/// Maximum sum of all costs, in CPU-seconds. Never raise it. With this sum, `.ci/run` takes 14 minutes
/// on the two cores on which the costs were measured.
const MAX_CPU_SECONDS: u32 = 1450;

/// The CPUs that a test without a cost is assumed to use.
const DEFAULT_CPUS: f32 = 0.5;

/// A cheaper test says too little about the speed of a machine.
const MIN_CPU_SECONDS: f32 = 2.0;

#[derive(Debug, Clone, Copy, Default, PartialEq, serde::Deserialize)]
pub struct Cost {
    pub cpu: f32,
    pub wall: f32,
}

/// Seconds by [`Task::cost_name`], summed over all kernels on which a test runs.
#[derive(Debug, Default, PartialEq)]
pub struct Costs(BTreeMap<String, Cost>);

impl Costs {
    pub fn load(root: &Path) -> Result<Self> {
        let text = fs::read(root.join(FILE)).with_context(|| format!("failed to read {FILE}"))?;
        let costs = serde_json::from_slice(&text);
        Ok(Self(
            costs.with_context(|| format!("failed to parse {FILE}"))?,
        ))
    }

    fn get(&self, task: &Task) -> Option<Cost> {
        self.0.get(&task.cost_name()).copied()
    }

    /// Returns the task's measured duration, or else a typical duration for its kind.
    pub fn expected_seconds(&self, task: &Task) -> f32 {
        let module = task.binary.name.as_str();
        let typical = match module {
            "vm_soak" if task.is_long => 1800.0,
            _ if module.contains("ansible") => 300.0,
            _ if task.is_emulated() || module.contains("kubernetes") => 150.0,
            _ if task.may_run_multiple_tests() || module.contains("docker") => 60.0,
            _ => 15.0,
        };
        self.get(task)
            .filter(|_| !task.is_long)
            .map_or(typical, |it| it.wall)
    }

    /// Returns the average number of CPUs that the task uses.
    pub fn expected_cpus(&self, task: &Task) -> f32 {
        match self.get(task) {
            // A browser renders for as long as it runs, so a smaller share multiplies its cost.
            _ if task.name().starts_with("plain_web::live_cluster") => 1.0,
            Some(cost) => cost.cpu / cost.wall.max(0.1),
            None if task.is_emulated() => 1.0,
            None => DEFAULT_CPUS,
        }
    }

    /// Returns the ratio of a task's CPU time to its committed cost, if the two are comparable.
    pub fn cpu_ratio(&self, task: &Task, cpu_time: Duration) -> Option<f32> {
        let committed = self.get(task)?.cpu;
        (committed >= MIN_CPU_SECONDS && !task.is_long).then(|| cpu_time.as_secs_f32() / committed)
    }

    /// Replaces the costs of the tests in `measured`, which has the cost of each run. Returns the
    /// [slowdown](Self::slowdown) by which their CPU times were divided.
    pub fn update<'a>(&mut self, measured: impl IntoIterator<Item = (&'a Task, Cost)>) -> f32 {
        let mut sums = BTreeMap::<_, Cost>::new();
        for (task, cost) in measured {
            let sum = sums.entry(task.cost_name()).or_default();
            (sum.cpu, sum.wall) = (sum.cpu + cost.cpu, sum.wall + cost.wall);
        }
        let cpu = self.slowdown(&sums, |it| it.cpu);
        let wall = self.slowdown(&sums, |it| it.wall);
        for sum in sums.values_mut() {
            (sum.cpu, sum.wall) = (sum.cpu / cpu, sum.wall / wall);
        }
        self.0.extend(sums);
        cpu
    }

    /// Returns the median ratio of the `measured` times to the committed ones, so that another machine
    /// neither frees nor uses up the budget. With few tests, the ratio is taken as 1.
    fn slowdown(&self, measured: &BTreeMap<String, Cost>, time: fn(&Cost) -> f32) -> f32 {
        const MIN_TESTS: usize = 20;
        let ratios = Vec::from_iter(measured.iter().filter_map(|(name, cost)| {
            let committed = self.0.get(name).filter(|it| it.cpu >= MIN_CPU_SECONDS)?;
            Some(time(cost) / time(committed))
        }));
        median_ratio(ratios, MIN_TESTS)
    }

    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.0.retain(|name, _| keep(name));
    }

    /// Writes one line for each test.
    pub fn save(&self, root: &Path) -> Result<()> {
        let lines = self.0.iter().map(|(name, Cost { cpu, wall })| {
            let name = serde_json::Value::from(name.as_str());
            format!("  {name}: {{\"cpu\": {cpu:.1}, \"wall\": {wall:.1}}}")
        });
        let text = format!("{{\n{}\n}}\n", Vec::from_iter(lines).join(",\n"));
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
        let total: f32 = self.0.values().map(|it| it.cpu).sum();
        ensure!(
            total <= MAX_CPU_SECONDS as f32,
            "the tests in {FILE} cost {total:.0} CPU-seconds, and the limit is {MAX_CPU_SECONDS}: \
             make other tests cheaper, and remove the entries of deleted tests"
        );
        Ok(())
    }
}

/// Returns the median, or 1 if there are fewer than `min_count` ratios.
pub fn median_ratio(mut ratios: Vec<f32>, min_count: usize) -> f32 {
    if ratios.len() < min_count {
        return 1.0;
    }
    ratios.sort_by(f32::total_cmp);
    ratios[ratios.len() / 2]
}

#[cfg(test)]
mod tests {
    use super::super::environments::TestEnvironment;
    use super::super::task::testing::task;
    use super::*;

    const fn busy(seconds: f32) -> Cost {
        Cost {
            cpu: seconds,
            wall: seconds,
        }
    }

    #[test]
    fn saved_costs_are_read_back_and_give_the_demand() {
        let root = std::env::temp_dir().join(format!("overlay-costs-{}", std::process::id()));
        fs::create_dir_all(root.join("tests")).unwrap();
        let (task, mut costs) = (task("a \"b\"", TestEnvironment::Host), Costs::default());
        costs.update([
            (
                &task,
                Cost {
                    cpu: 1.0,
                    wall: 7.0,
                },
            ),
            (&task, busy(1.0)),
        ]);
        costs.save(&root).unwrap();
        let loaded = Costs::load(&root).unwrap();
        fs::remove_dir_all(root).unwrap();
        assert_eq!(
            (loaded.expected_seconds(&task), loaded.expected_cpus(&task)),
            (8.0, 0.25)
        );
    }

    #[test]
    fn faster_machine_frees_no_budget() {
        let tasks = Vec::from_iter((0..21).map(|it| task(&it.to_string(), TestEnvironment::Host)));
        let mut costs = Costs::default();
        costs.update(tasks.iter().map(|it| (it, busy(10.0))));
        let faster = tasks[1..].iter().map(|it| (it, busy(5.0)));
        costs.update(faster.chain([(&tasks[0], busy(1.0))]));
        assert_eq!(costs.get(&tasks[0]), Some(busy(2.0)));
        assert_eq!(costs.get(&tasks[1]), Some(busy(10.0)));
    }

    /// A test crate other than `tests` runs whole, so its path is sufficient.
    #[test]
    fn every_promise_has_a_test_that_ci_runs() {
        let root = crate::workspace::root_in_tests();
        let costs = Costs::load(&root).unwrap();
        let promises = crate::workspace::read_doc("development/promises.md");
        let rows = promises
            .lines()
            .skip_while(|it| !it.starts_with("| promise |"))
            .skip(2);
        let rows = Vec::from_iter(rows.take_while(|it| it.starts_with('|')));
        assert!(rows.len() > 50);
        for row in rows {
            let tests = row.split(" | ").nth(1).unwrap();
            let (default, _) = tests.split_once("`--long`").unwrap_or((tests, ""));
            let runs = |name: &str| {
                let path = name.trim_start_matches("tests/tests/");
                let module = format!("{}::", path.trim_end_matches(".rs").replace('/', "::"));
                let is_in_module = |test: &String| format!("{test}::").starts_with(&module);
                costs.0.keys().any(is_in_module) || (path.contains('/') && root.join(path).exists())
            };
            assert!(default.split('`').skip(1).step_by(2).any(runs), "{row}");
        }
    }

    #[test]
    fn unmeasured_test_and_excessive_total_are_rejected() {
        let tasks = ["units", "doctests"].map(|it| task(it, TestEnvironment::Host));
        let (mut costs, limit) = (Costs::default(), MAX_CPU_SECONDS as f32);
        costs.update([(&tasks[0], busy(limit - 3.0)), (&tasks[0], busy(2.0))]);
        let error = costs.check(&tasks).unwrap_err().to_string();
        assert!(error.contains("no cost for doctests:"), "{error}");

        costs.update([(&tasks[1], busy(2.0))]);
        let error = costs.check(&tasks).unwrap_err().to_string();
        assert!(error.contains("make other tests cheaper"), "{error}");

        costs.update([(&tasks[1], busy(1.0))]);
        costs.check(&tasks).unwrap();
    }
}
