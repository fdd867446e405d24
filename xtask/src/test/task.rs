//! Splits test binaries into tasks, the units of work that the test workers run.

use std::collections::BTreeMap;

use super::binaries::TestBinary;
use super::environments::TestEnvironment;
use super::listing::TestKind;
use crate::vm::Flavour;
use crate::workspace;

/// One invocation of a test binary in one environment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    pub env: TestEnvironment,
    pub binary: TestBinary,
    pub tests: TestFilter,
    /// Whether the task has tests that only `--long` runs, or runs at this length.
    pub is_long: bool,
    /// Whether no other task may run at the same time, as for a measurement or a retry.
    pub is_exclusive: bool,
}

/// Selects which tests of a binary run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TestFilter {
    /// The tests whose names contain this string. An empty string selects all tests.
    Matching(String),
    /// The tests with exactly these names.
    Named(Vec<String>),
}

impl Task {
    /// Returns the name used in output: the test's name for a single test,
    /// the module's path for tests that share a cluster, and otherwise the binary's name.
    pub fn name(&self) -> String {
        match &self.tests {
            TestFilter::Named(names) if !self.may_run_multiple_tests() => names[0].clone(),
            _ => self
                .shared_cluster()
                .unwrap_or(&self.binary.name)
                .to_owned(),
        }
    }

    /// Returns the name in the committed costs. Unlike [`Self::name`], it does not depend on how many
    /// tests of a batch or of a shared cluster the run selects.
    pub fn cost_name(&self) -> String {
        match &self.tests {
            TestFilter::Named(names) => cost_name(&self.binary, &names[0]).to_owned(),
            TestFilter::Matching(_) => self.binary.name.clone(),
        }
    }

    /// Returns the path of the module whose cluster the task's tests share.
    pub fn shared_cluster(&self) -> Option<&str> {
        match &self.tests {
            TestFilter::Named(names) => shared_cluster(names.first()?),
            TestFilter::Matching(_) => None,
        }
    }

    /// Returns `false` only if the task selects exactly one test by name.
    pub fn may_run_multiple_tests(&self) -> bool {
        !matches!(&self.tests, TestFilter::Named(names) if names.len() == 1)
    }

    /// Whether the task runs a crate's unit tests, which check the most code per second.
    pub fn is_unit_batch(&self) -> bool {
        !self.is_long && self.name().ends_with(" (units)")
    }

    /// Whether the task runs in QEMU, which fully occupies one host CPU.
    pub const fn is_emulated(&self) -> bool {
        matches!(self.env, TestEnvironment::Guest(Flavour::Debian, _))
    }

    /// Whether the task can run while packages and images are still being built. Crates without I/O,
    /// the parser tests and the simulations depend on neither.
    pub fn can_start_early(&self) -> bool {
        let directory = &self.binary.directory;
        let is_self_contained = workspace::is_sans_io(directory)
            || ["tests/orchestrators", "tests/parsers", "tests/simulation"]
                .iter()
                .any(|it| directory.ends_with(it));
        !self.is_exclusive && is_self_contained
    }

    /// Returns the number of concurrent tests, unless libtest's default of one for each CPU applies.
    fn threads(&self) -> Option<u32> {
        if self.binary.serial {
            return Some(1);
        }
        // These tests wait for Raft elections, and leave the CPUs idle.
        let is_waiting = self
            .binary
            .directory
            .ends_with("overlay-agent/cluster/managers");
        is_waiting.then_some(6)
    }

    /// Returns the libtest arguments for this task.
    pub fn arguments(&self) -> Vec<String> {
        let threads = self.threads().map(|it| format!("--test-threads={it}"));
        let ignored = self.is_long.then(|| "--include-ignored".to_owned());
        let mut arguments = Vec::from_iter(threads.into_iter().chain(ignored));
        // libtest would otherwise discard the `SKIPPED:` lines of tests that pass.
        arguments.push("--show-output".to_owned());
        match &self.tests {
            TestFilter::Matching(part) if part.is_empty() => {}
            TestFilter::Matching(part) => arguments.push(part.clone()),
            TestFilter::Named(names) => {
                arguments.push("--exact".to_owned());
                arguments.extend(names.iter().cloned());
            }
        }
        arguments
    }
}

/// Returns the path of the `one_cluster*` module that contains `test`.
pub fn shared_cluster(test: &str) -> Option<&str> {
    let start = test.find("::one_cluster")? + "::".len();
    Some(&test[..start + test[start..].find("::")?])
}

/// Returns the name under which the committed costs count `test`.
pub fn cost_name<'a>(binary: &'a TestBinary, test: &'a str) -> &'a str {
    match shared_cluster(test) {
        Some(module) => module,
        None if has_short_tests(binary) => &binary.name,
        None => test,
    }
}

fn has_short_tests(binary: &TestBinary) -> bool {
    binary.prefix.is_none() || binary.name.starts_with("kernel_")
}

/// Creates the tasks that run the `selected` tests in `env`. `binary` has `defaults` tests that are
/// not ignored.
///
/// Each end-to-end test and each long test gets its own task, unless it shares a cluster. Unit
/// tests and `kernel_` tests share one task per binary or module, because there are hundreds, and
/// each takes less time than starting the binary.
pub fn group(
    binary: &TestBinary,
    env: TestEnvironment,
    selected: &[(&str, TestKind)],
    defaults: usize,
) -> Vec<Task> {
    const BATCH: &str = "";
    let mut groups: BTreeMap<&str, Vec<(&str, TestKind)>> = BTreeMap::new();
    for &(test, kind) in selected {
        let key = match kind {
            TestKind::Default if has_short_tests(binary) => BATCH,
            TestKind::Measurement => test,
            _ => shared_cluster(test).unwrap_or(test),
        };
        groups.entry(key).or_default().push((test, kind));
    }
    let tasks = groups.into_iter().map(|(key, tests)| Task {
        env,
        binary: binary.clone(),
        is_long: tests.iter().any(|(_, kind)| *kind != TestKind::Default),
        is_exclusive: tests.iter().any(|(_, kind)| *kind == TestKind::Measurement),
        tests: match key == BATCH && tests.len() == defaults {
            true => TestFilter::Matching(binary.prefix.clone().unwrap_or_default()),
            false => TestFilter::Named(tests.iter().map(|it| it.0.to_owned()).collect()),
        },
    });
    tasks.collect()
}

#[cfg(test)]
pub mod testing {
    use super::*;

    /// Creates a fake test binary. A `name` that contains `_` is treated as a module of the
    /// end-to-end binary.
    pub fn binary(name: &str) -> TestBinary {
        TestBinary {
            name: name.to_owned(),
            prefix: name.contains('_').then(|| format!("{name}::")),
            path: name.into(),
            directory: "/".into(),
            serial: true,
        }
    }

    pub fn task(name: &str, env: TestEnvironment) -> Task {
        Task {
            env,
            binary: binary(name),
            tests: TestFilter::Matching(String::new()),
            is_long: false,
            is_exclusive: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::testing::binary;
    use super::*;

    fn tasks(module: &str, tests: &[&str], defaults: usize) -> Vec<Task> {
        let tests = Vec::from_iter(tests.iter().map(|it| (*it, TestKind::Default)));
        group(&binary(module), TestEnvironment::Host, &tests, defaults)
    }

    #[test]
    fn lab_tests_get_one_task_each_and_short_tests_share_one() {
        let arguments = |module, defaults| {
            let tasks = tasks(module, &["a", "b"], defaults);
            Vec::from_iter(tasks.iter().map(|it| it.arguments()[2..].join(" ")))
        };
        assert_eq!(arguments("plain_tcp", 2), ["--exact a", "--exact b"]);
        assert_eq!(arguments("kernel_maps", 2), ["kernel_maps::"]);
        assert_eq!(arguments("kernel_maps", 3), ["--exact a b"]);
        assert_eq!(arguments("units", 2), [""]);
    }

    #[test]
    fn tests_of_a_one_cluster_module_share_a_task() {
        let tests = [
            "m::one_cluster::a",
            "m::one_cluster::inner::b",
            "m::one_cluster_ipv6::a",
            "m::one_cluster_ipv6::b",
            "m::one_cluster_starts",
        ];
        let names = Vec::from_iter(tasks("plain_m", &tests, 5).iter().map(Task::name));
        assert_eq!(
            names,
            [
                "m::one_cluster",
                "m::one_cluster_ipv6",
                "m::one_cluster_starts"
            ]
        );
    }
}
