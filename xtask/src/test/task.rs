//! One run of a test program: which of its tests, and where.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::Result;

use super::binaries::TestBinary;
use super::environments::TestEnvironment;
use crate::command;
use crate::vm::Flavour;

/// What a worker does in one go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    pub env: TestEnvironment,
    pub binary: TestBinary,
    pub tests: TestFilter,
}

/// Which tests of a program run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TestFilter {
    /// Those whose names contain this; all, if it is empty.
    Matching(String),
    /// Those of these names.
    Named(Vec<String>),
}

impl Task {
    /// For people, and to know it again in the next run.
    pub fn name(&self) -> String {
        match &self.tests {
            TestFilter::Named(names) if !self.may_run_multiple_tests() => names[0].clone(),
            _ => self.binary.name.clone(),
        }
    }

    /// Whether it may be more than one test.
    pub fn may_run_multiple_tests(&self) -> bool {
        !matches!(&self.tests, TestFilter::Named(names) if names.len() == 1)
    }

    /// Emulation takes a processor of its own.
    pub const fn is_emulated(&self) -> bool {
        matches!(self.env, TestEnvironment::Guest(Flavour::Debian, _))
    }

    /// Arguments for libtest.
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

/// The runs of a program in a place. Tests that make hosts of their own run one by one: the longest first, and each
/// again if it fails. Of the others there are hundreds, which take less time than a start of the program.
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

/// The names of a program's tests; those that are left out otherwise only if asked for.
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

    /// One with a test program of its own, or the module of this name.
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
