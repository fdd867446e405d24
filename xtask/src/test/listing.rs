//! Lists the tests of a binary, and classifies the ignored ones by the reason in their attribute.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::Result;

use super::binaries::TestBinary;
use crate::command;

/// An ignored test whose reason contains one of these phrases is a [`TestKind::Measurement`].
const MEASUREMENT_PHRASES: [&str; 4] = ["benchmark", "measure", "idle machine", "--release"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TestKind {
    Default,
    Long,
    /// A long test that needs an otherwise idle machine.
    Measurement,
    /// An end-to-end test that writes files for the documentation. It needs `--long` and a filter.
    OnRequest,
    /// An ignored test that xtask does not run, such as a generator of seeds, or a test whose reason
    /// names a `$VARIABLE` that is not set.
    Manual,
}

impl TestKind {
    fn of_ignored(reason: &str, is_end_to_end: bool) -> Self {
        let mut variables = reason.split(' ').filter_map(|word| word.strip_prefix('$'));
        let lacks_variable = variables.any(|name| std::env::var_os(name).is_none());
        if lacks_variable || (!is_end_to_end && !reason.contains("--long")) {
            Self::Manual
        } else if reason.starts_with("writes ") {
            Self::OnRequest
        } else if MEASUREMENT_PHRASES.iter().any(|it| reason.contains(it)) {
            Self::Measurement
        } else {
            Self::Long
        }
    }
}

pub type Listing = BTreeMap<String, TestKind>;

/// Lists all tests in the executable of `binary`, including those of other modules.
pub fn list(binary: &TestBinary) -> Result<Listing> {
    let run = |arguments: &[&str]| command::capture(Command::new(&binary.path).args(arguments));
    let all = run(&["--list"])?;
    let mut tests = Listing::from_iter(names(&all).map(|it| (it.to_owned(), TestKind::Default)));
    let ignored = run(&["--list", "--ignored"])?;
    let ignored = Vec::from_iter(names(&ignored));
    if ignored.is_empty() {
        return Ok(tests);
    }
    // libtest prints the reason only when it declines to run a test.
    let declined = run(&[&["--exact"], &ignored[..]].concat())?;
    let reasons = declined
        .lines()
        .filter_map(|line| line.strip_prefix("test ")?.split_once(" ... ignored, "));
    let reasons = BTreeMap::from_iter(reasons);
    for name in ignored {
        let reason = reasons.get(name).unwrap_or(&"");
        tests.insert(
            name.to_owned(),
            TestKind::of_ignored(reason, binary.prefix.is_some()),
        );
    }
    Ok(tests)
}

fn names(list: &str) -> impl Iterator<Item = &str> {
    list.lines().filter_map(|line| line.strip_suffix(": test"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_tests_are_classified_by_their_reason() {
        for (reason, is_end_to_end, kind) in [
            ("overwrites the seeds", false, TestKind::Manual),
            ("", false, TestKind::Manual),
            ("takes minutes: run with --long", false, TestKind::Long),
            ("ten minutes", true, TestKind::Long),
            ("needs an idle machine", true, TestKind::Measurement),
            ("writes pictures", true, TestKind::OnRequest),
            ("writes to $PATH", true, TestKind::OnRequest),
            ("writes to $OVERLAY_NEVER_SET", true, TestKind::Manual),
        ] {
            assert_eq!(
                TestKind::of_ignored(reason, is_end_to_end),
                kind,
                "{reason}"
            );
        }
    }
}
