//! Decides which tests a run executes, and in which environments.

use std::collections::BTreeSet;

use super::arguments::{Arguments, is_lengthened};
use super::basic::{self, BasicKernels};
use super::binaries::TestBinary;
use super::dependencies::{self, Prerequisites};
use super::environments::{self, HostCapabilities, KernelMatrix, TestEnvironment};
use super::journal::Journal;
use super::listing::{Listing, TestKind};
use super::skipped::Skipped;
use super::task::{self, Task};

/// The set of tests from which a run selects, with the kernels that this machine offers for it.
pub enum Level {
    Basic(BasicKernels),
    Full(HostCapabilities),
}

/// The inputs that decide whether a test runs.
pub struct Planner<'a> {
    pub arguments: &'a Arguments,
    pub level: &'a Level,
    pub matrix: KernelMatrix<'a>,
    pub prerequisites: Prerequisites,
    pub journal: &'a Journal,
}

#[derive(Debug, Default)]
pub struct Plan {
    pub tasks: Vec<Task>,
    pub skipped: Skipped,
    /// The tests that `--resume` omits, once for each environment.
    pub resumed: Vec<String>,
    /// The filters that select a test, even if that test is skipped or belongs to another shard.
    pub used_filters: BTreeSet<String>,
}

impl Planner<'_> {
    /// Returns the environments of a test module. The list is empty if the module cannot run.
    pub fn environments(&self, module: &str) -> Vec<TestEnvironment> {
        match self.level {
            Level::Basic(kernels) => Vec::from_iter(kernels.for_module(module)),
            Level::Full(host) => environments::for_module(module, host, self.matrix),
        }
    }

    /// Adds the tests of `binary` whose names contain one of the `filters` to the plan.
    pub fn add(&self, plan: &mut Plan, binary: &TestBinary, listing: &Listing, filters: &[String]) {
        let (module, arguments) = (binary.name.as_str(), self.arguments);
        let prefix = binary.prefix.as_deref().unwrap_or_default();
        let tests = Vec::from_iter(listing.iter().filter(|(name, _)| name.starts_with(prefix)));
        let defaults = tests.iter().filter(|it| *it.1 == TestKind::Default).count();
        // A cost covers a whole batch or shared cluster, so `--save-costs` selects all of its tests.
        let cost_matches = |test: &str, filter: &str| {
            let name = task::cost_name(binary, test);
            let mut others = tests.iter().map(|it| it.0).filter(|it| it.contains(filter));
            arguments.save_costs && others.any(|it| task::cost_name(binary, it) == name)
        };
        for env in self.environments(module) {
            let mut selected = Vec::new();
            for &(test, &kind) in &tests {
                let matches = |it: &&String| {
                    test.contains(*it) || binary.is_named_by(it) || cost_matches(test, it)
                };
                let Some(kind) = self.kind_in_run(module, test, kind, env) else {
                    continue;
                };
                if !filters.is_empty() && !filters.iter().any(|it| matches(&it)) {
                    continue;
                }
                plan.used_filters
                    .extend(filters.iter().filter(matches).cloned());
                if arguments.shard.is_some_and(|it| !it.contains(test)) {
                    continue;
                }
                let is_long = kind != TestKind::Default;
                let missing = binary
                    .prefix
                    .as_ref()
                    .and_then(|_| dependencies::missing(test, is_long, self.prerequisites));
                if arguments.resume && self.journal.has_passed(module, test, env) {
                    plan.resumed.push(test.clone());
                } else if let Some((reason, name)) = missing {
                    plan.skipped.add(reason, name);
                } else {
                    selected.push((test.as_str(), kind));
                }
            }
            plan.tasks
                .extend(task::group(binary, env, &selected, defaults));
        }
    }

    /// Returns how this run treats a test in `env`, or `None` if the test does not run there.
    fn kind_in_run(
        &self,
        module: &str,
        test: &str,
        kind: TestKind,
        env: TestEnvironment,
    ) -> Option<TestKind> {
        let (long, has_filter) = (self.arguments.long, !self.arguments.filters.is_empty());
        match kind {
            _ if !environments::should_run(module, test, env, self.matrix) => None,
            _ if self.arguments.is_basic() && !basic::includes_test(module, test) => None,
            _ if !long => (kind == TestKind::Default).then_some(kind),
            TestKind::Default if is_lengthened(module, test) => Some(TestKind::Long),
            TestKind::Default | TestKind::OnRequest => has_filter.then_some(kind),
            // Other tests do not affect a clock that counts instructions.
            TestKind::Measurement if environments::counts_instructions(module) => {
                Some(TestKind::Long)
            }
            TestKind::Long | TestKind::Measurement => Some(kind),
            TestKind::Manual => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::arguments::testing::parse;
    use super::super::task::testing::binary;
    use super::*;

    fn planned(line: &str) -> Vec<String> {
        let arguments = &parse(line).unwrap();
        let planner = Planner {
            arguments,
            level: &Level::Full(HostCapabilities {
                root: true,
                ipsec: true,
            }),
            matrix: arguments.kernel_matrix(),
            prerequisites: Prerequisites {
                bpf_toolchain: true,
                micromamba: true,
                previous_release: true,
            },
            journal: &Journal::default(),
        };
        let listing = [
            ("plain_a::short", TestKind::Default),
            ("plain_a::slow", TestKind::Long),
            ("plain_a::pictures", TestKind::OnRequest),
            ("plain_a::seeds", TestKind::Manual),
            ("encrypted_floods::flood", TestKind::Default),
            ("plain_b::one_cluster::first", TestKind::Default),
            ("plain_b::one_cluster::second", TestKind::Default),
        ];
        let listing = Listing::from(listing.map(|(name, kind)| (name.to_owned(), kind)));
        let mut plan = Plan::default();
        for module in ["plain_a", "encrypted_floods", "plain_b"] {
            planner.add(&mut plan, &binary(module), &listing, &arguments.filters);
        }
        let name = |task: &Task| task.name().rsplit(':').next().unwrap().to_owned();
        plan.tasks.iter().map(name).collect()
    }

    #[test]
    fn saving_costs_selects_all_tests_of_a_shared_cluster() {
        assert_eq!(planned("second"), ["second"]);
        assert_eq!(planned("second --save-costs"), ["one_cluster"]);
    }

    #[test]
    fn long_run_omits_generators_and_unchanged_default_tests() {
        assert_eq!(planned("--quick"), ["short", "flood", "one_cluster"]);
        assert_eq!(planned("--quick --long"), ["slow", "flood"]);
        assert_eq!(
            planned("--quick --long plain_a"),
            ["pictures", "short", "slow"]
        );
        assert_eq!(planned("--quick --long short flood"), ["short", "flood"]);
    }
}
