//! Splits test binaries into tasks, the units of work that the test workers run.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::Result;

use super::binaries::TestBinary;
use super::environments::TestEnvironment;
use crate::command;
use crate::vm::Flavour;

/// One invocation of a test binary in one environment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    pub env: TestEnvironment,
    pub binary: TestBinary,
    pub tests: TestFilter,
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
    /// Returns the name used in output and in the test history: the test's name for a single test,
    /// and otherwise the binary's name.
    pub fn name(&self) -> String {
        match &self.tests {
            TestFilter::Named(names) if !self.may_run_multiple_tests() => names[0].clone(),
            _ => self.binary.name.clone(),
        }
    }

    /// Returns `false` only if the task selects exactly one test by name.
    pub fn may_run_multiple_tests(&self) -> bool {
        !matches!(&self.tests, TestFilter::Named(names) if names.len() == 1)
    }

    /// Whether the task runs in QEMU, which fully occupies one host CPU.
    pub const fn is_emulated(&self) -> bool {
        matches!(self.env, TestEnvironment::Guest(Flavour::Debian, _))
    }

    /// Returns the libtest arguments for this task. With `long`, ignored tests are included.
    pub fn arguments(&self, long: bool) -> Vec<String> {
        let single_thread = self.binary.serial.then(|| "--test-threads=1".to_owned());
        let ignored = long.then(|| "--include-ignored".to_owned());
        let mut arguments = Vec::from_iter(single_thread.into_iter().chain(ignored));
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

/// Creates the tasks that run `binary` in `env`.
///
/// Each end-to-end test gets its own task, so that it can be ordered by duration and retried
/// individually. Unit tests and `kernel_` tests share one task per binary or module, because there
/// are hundreds, and each takes less time than starting the binary.
pub fn for_binary(
    binary: &TestBinary,
    env: TestEnvironment,
    filter: Option<&str>,
    listed: &BTreeSet<String>,
) -> Vec<Task> {
    let task = |tests| Task {
        env,
        binary: binary.clone(),
        tests,
    };
    let Some(prefix) = &binary.prefix else {
        return vec![task(TestFilter::Matching(
            filter.unwrap_or_default().to_owned(),
        ))];
    };
    let selected = listed.iter().filter(|name| {
        name.starts_with(prefix) && filter.is_none_or(|filter| name.contains(filter))
    });
    let selected: Vec<String> = selected.cloned().collect();
    if selected.is_empty() {
        return Vec::new();
    }
    if binary.name.starts_with("kernel_") {
        return vec![task(match filter {
            Some(_) => TestFilter::Named(selected),
            None => TestFilter::Matching(prefix.clone()),
        })];
    }
    selected
        .into_iter()
        .map(|name| task(TestFilter::Named(vec![name])))
        .collect()
}

/// Lists the tests in `binary`. Tests marked `#[ignore]` are included only if `ignored` is set.
pub fn list_tests(binary: &TestBinary, ignored: bool) -> Result<BTreeSet<String>> {
    let names = |more: &[&str]| -> Result<BTreeSet<String>> {
        let mut program = Command::new(&binary.path);
        program.args(["--list", "--format", "terse"]).args(more);
        let text = command::capture(&mut program)?;
        let names = text.lines().filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    };
    let mut all = names(&[])?;
    if !ignored {
        for name in names(&["--ignored"])? {
            all.remove(&name);
        }
    }
    Ok(all)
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
        }
    }
}

#[cfg(test)]
mod tests {
    use super::testing::binary;
    use super::*;

    #[test]
    fn lab_tests_get_one_task_each_and_short_tests_share_one() {
        let listed = [
            "kernel_maps::a",
            "kernel_maps::b",
            "plain_tcp::a",
            "plain_tcp::b",
        ];
        let listed = BTreeSet::from(listed.map(str::to_owned));
        let arguments_for = |name: &str, filter| {
            let tasks = for_binary(&binary(name), TestEnvironment::Host, filter, &listed);
            let arguments = tasks
                .iter()
                .map(|task| task.arguments(false)[1..].join(" "));
            arguments.collect::<Vec<_>>()
        };
        assert_eq!(
            arguments_for("plain_tcp", None),
            ["--exact plain_tcp::a", "--exact plain_tcp::b"]
        );
        assert_eq!(
            arguments_for("plain_tcp", Some("::b")),
            ["--exact plain_tcp::b"]
        );
        assert_eq!(arguments_for("kernel_maps", None), ["kernel_maps::"]);
        assert_eq!(
            arguments_for("kernel_maps", Some("::a")),
            ["--exact kernel_maps::a"]
        );
        assert_eq!(arguments_for("plain_tcp", Some("::c")), [""; 0]);
        assert_eq!(arguments_for("units", Some("x")), ["x"]);
    }
}
