//! Parses libtest's output to determine the outcome of a test run.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::time::Duration;

use anyhow::Result;

/// A test that cannot do its check prints a line with this prefix and the reason, and passes.
const SKIP_MARKER: &str = "SKIPPED: ";

/// The exit status of timeout(1) after it has stopped the test binary.
const TIMEOUT_STATUS: i32 = 124;

/// The number of tests with each result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TestCounts {
    pub passed: u64,
    pub failed: u64,
    pub ignored: u64,
    pub skipped: u64,
}

impl AddAssign for TestCounts {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.ignored += other.ignored;
        self.skipped += other.skipped;
    }
}

impl TestCounts {
    /// Parses a summary line such as `test result: ok. 3 passed; 0 failed; 1 ignored; …`.
    fn parse(line: &str) -> Option<Self> {
        let (_verdict, rest) = line.strip_prefix("test result: ")?.split_once(". ")?;
        let number = |label: &str| {
            rest.split("; ")
                .find_map(|part| part.strip_suffix(label)?.trim().parse().ok())
        };
        Some(Self {
            passed: number("passed")?,
            failed: number("failed")?,
            ignored: number("ignored")?,
            skipped: 0,
        })
    }
}

/// The parsed output of libtest, which may be incomplete.
///
/// With `--test-threads=1`, libtest prints `test NAME ... ` before it runs a test, and the result
/// afterwards. This identifies the running test.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LibtestLog {
    pub counts: TestCounts,
    passed: Vec<String>,
    /// Names of failed tests.
    pub failed: Vec<String>,
    /// The test that has started but has no result yet.
    pub running: Option<String>,
    /// The number of tests that libtest announced for the current binary.
    total: u64,
    done: u64,
}

impl LibtestLog {
    pub fn parse(output: &str) -> Self {
        let mut log = Self::default();
        // Counts the results of individual tests until a summary line supersedes them.
        let mut open = TestCounts::default();
        // The captured output of tests may resemble libtest's own lines.
        let (results, captured) = output.split_once("\nsuccesses:\n").unwrap_or((output, ""));
        let summary = captured.lines().rfind(|it| it.starts_with("test result: "));
        for line in results.lines().chain(summary) {
            if let Some(closed) = TestCounts::parse(line) {
                log.counts += closed;
                open = TestCounts::default();
                log.running = None;
            } else if let Some(announced) = announced(line) {
                log.total = announced;
                log.done = 0;
            } else if let Some((name, verdict)) = line
                .strip_prefix("test ")
                .and_then(|rest| rest.split_once(" ... "))
            {
                log.running = Some(name.trim_end_matches(" - should panic").to_owned());
                log.record_verdict(verdict, &mut open);
            } else {
                // Output from the test's child processes can push the result onto a later line.
                log.record_verdict(line, &mut open);
            }
        }
        log.counts += open;
        log
    }

    /// Records `verdict` as the result of the running test. Text that is not a libtest result is
    /// ignored.
    fn record_verdict(&mut self, verdict: &str, counts: &mut TestCounts) {
        let word = verdict.split(',').next().unwrap_or_default();
        let count = match word {
            "ok" => &mut counts.passed,
            "FAILED" => &mut counts.failed,
            "ignored" => &mut counts.ignored,
            _ => return,
        };
        let Some(name) = self.running.take() else {
            return;
        };
        *count += 1;
        self.done += 1;
        if word == "FAILED" {
            self.failed.push(name);
        } else if word == "ok" {
            self.passed.push(name);
        }
    }

    /// Describes the running test and the number of finished tests, for progress messages.
    pub fn progress(&self) -> String {
        let Self { total, done, .. } = self;
        match &self.running {
            Some(test) => format!("running {test}, {done} of {total} tests done"),
            None if *total == 0 => "starting".to_owned(),
            None => format!("{done} of {total} tests done"),
        }
    }
}

/// Parses the number of tests from a line such as `running 3 tests`.
fn announced(line: &str) -> Option<u64> {
    let (count, noun) = line.strip_prefix("running ")?.split_once(' ')?;
    noun.starts_with("test").then(|| count.parse().ok())?
}

/// A failed test, or a failure of the test process itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestFailure {
    /// The name of the failed test. Empty if the failure cannot be attributed to a test.
    pub test: String,
    /// The failure output, without backtraces.
    pub message: String,
}

/// The result of one run of a test binary.
#[derive(Debug, Clone)]
pub struct TestOutcome {
    pub counts: TestCounts,
    pub failures: Vec<TestFailure>,
    /// The tests that passed without reporting a skip.
    pub passed: Vec<String>,
    /// The tests that reported a skip, each with its reason.
    pub skipped: BTreeMap<String, String>,
    /// Whether the run finished normally, so that every test has a result.
    pub is_complete: bool,
    /// `false` if the test binary never ran, for example because its guest did not boot.
    pub has_started: bool,
    /// Whether the test process exited with status 0.
    succeeded: bool,
    pub duration: Duration,
}

impl TestOutcome {
    /// Determines the outcome from both libtest's output and the exit status, because either one
    /// alone can miss a failure.
    pub fn from_output(output: &str, status: Result<i32>, duration: Duration) -> Self {
        let LibtestLog {
            mut counts,
            mut passed,
            failed,
            running,
            total,
            done,
        } = LibtestLog::parse(output);
        let results = counts.passed + counts.failed + counts.ignored;
        let ended_early = running.is_some()
            || results < total
            || (results == 0 && !output.contains("test result: "));
        let has_started = status.is_ok() || !output.is_empty();
        let mut skipped = reported_skips(output);
        skipped.retain(|test, _| !failed.contains(test));
        passed.retain(|test| !skipped.contains_key(test));
        counts.skipped = skipped.len() as u64;
        counts.passed = counts.passed.saturating_sub(counts.skipped);
        let mut failures: Vec<TestFailure> = failed
            .into_iter()
            .map(|test| TestFailure {
                message: failure_message(output, &test),
                test,
            })
            .collect();
        let succeeded = matches!(status, Ok(0)) && !ended_early;
        let reason = match status {
            Err(error) => Some(format!("{error:#}")),
            Ok(TIMEOUT_STATUS) => Some("exceeded the time limit that --timeout sets".to_owned()),
            Ok(status) if ended_early => Some(format!(
                "exited with status {status} before all tests had finished"
            )),
            Ok(status) if status != 0 && failures.is_empty() => {
                Some(format!("exited with status {status}"))
            }
            Ok(_) => None,
        };
        let is_complete = reason.is_none();
        if let Some(reason) = reason {
            let last = last_lines(output, 10);
            let message = match &running {
                Some(_) => {
                    counts.failed += 1;
                    let after = total.saturating_sub(done + 1);
                    format!(
                        "the run stopped during this test, with {after} more not yet started: \
                         {reason}\n{last}"
                    )
                }
                None => format!("{reason}\n{last}"),
            };
            let test = running.unwrap_or_default();
            failures.push(TestFailure { test, message });
        }
        Self {
            counts,
            failures,
            passed,
            skipped,
            is_complete,
            has_started,
            succeeded,
            duration,
        }
    }

    /// Returns the name and the result of each test that ran.
    pub fn verdicts(&self) -> impl Iterator<Item = (&String, &'static str)> {
        let failed = self.failures.iter().filter(|it| !it.test.is_empty());
        let passed = self.passed.iter().map(|test| (test, "ok"));
        passed
            .chain(self.skipped.keys().map(|test| (test, "skipped")))
            .chain(failed.map(|it| (&it.test, "FAILED")))
    }

    pub const fn is_success(&self) -> bool {
        self.succeeded && self.counts.failed == 0
    }
}

/// Extracts a failed test's captured output from libtest's report, and removes backtraces.
fn failure_message(output: &str, test: &str) -> String {
    let header = format!("---- {test} stdout ----");
    let section = output
        .lines()
        .skip_while(|line| *line != header)
        .skip(1)
        .take_while(|line| *line != "failures:" && section_name(line).is_none());
    let mut message: Vec<&str> = Vec::new();
    let mut backtrace = false;
    for line in section {
        if line.eq_ignore_ascii_case("stack backtrace:") {
            backtrace = true;
        }
        // A backtrace ends at the first unindented line, because all of its frame lines are
        // indented.
        backtrace &= line.starts_with(' ') || line.eq_ignore_ascii_case("stack backtrace:");
        if !backtrace && !line.trim().is_empty() && !line.starts_with("note: ") {
            message.push(line);
        }
    }
    message.join("\n")
}

/// Returns the test whose captured output starts after `line`.
fn section_name(line: &str) -> Option<&str> {
    line.strip_prefix("---- ")?.strip_suffix(" stdout ----")
}

/// Finds the [`SKIP_MARKER`] lines. Output that bypasses libtest's capture belongs to the test that
/// started last.
fn reported_skips(output: &str) -> BTreeMap<String, String> {
    let (mut skips, mut test) = (BTreeMap::new(), "");
    for mut line in output.lines() {
        test = section_name(line).unwrap_or(test);
        if let Some(parts) = line
            .strip_prefix("test ")
            .and_then(|it| it.split_once(" ... "))
        {
            (test, line) = parts;
        }
        if let Some(reason) = line.strip_prefix(SKIP_MARKER) {
            skips.insert(test.to_owned(), reason.to_owned());
        }
    }
    skips
}

/// Removes the output of the tests that passed from the log of a failed run.
pub fn without_successes(log: &str) -> String {
    let parts = log.split_once("\nsuccesses:\n");
    let parts = parts.and_then(|(head, rest)| Some([head, &rest[rest.find("\nfailures:\n")?..]]));
    parts.map_or_else(|| log.to_owned(), |it| it.concat())
}

fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text
        .lines()
        .filter(|line| !line.trim().is_empty())
        .collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "\
running 3 tests
test arp::answers ... ok
test arp::probe ... FAILED
test slow ... ignored

failures:

---- arp::probe stdout ----
asking

thread 'arp::probe' (12) panicked at tests/arp.rs:7:5:
no answer
stack backtrace:
   0: __rustc::rust_begin_unwind
             at /rustc/library/std/src/panicking.rs:689:5
   1: overlay_tests::arp::probe
note: Some details are omitted, run with `RUST_BACKTRACE=full` for a verbose backtrace.


failures:
    arp::probe

test result: FAILED. 1 passed; 1 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.10s
";

    fn outcome(output: &str, status: Result<i32>) -> TestOutcome {
        TestOutcome::from_output(output, status, Duration::ZERO)
    }

    #[test]
    fn exit_with_status_0_before_the_last_result_is_a_failure() {
        for output in ["", "running 2 tests\ntest a ... ok\n"] {
            assert!(!outcome(output, Ok(0)).is_success(), "{output}");
        }
    }

    #[test]
    fn exit_with_status_0_during_a_test_is_a_failure() {
        let output = "running 2 tests\ntest a ... ";
        let outcome = TestOutcome::from_output(output, Ok(0), Duration::ZERO);
        assert!(!outcome.is_success());
        assert_eq!(outcome.failures[0].test, "a");
    }

    #[test]
    fn libtest_output_yields_counts_and_failure_messages() {
        let outcome = outcome(OUTPUT, Ok(101));
        let counts = TestCounts {
            passed: 1,
            failed: 1,
            ignored: 1,
            skipped: 0,
        };
        assert_eq!(outcome.counts, counts);
        let message = "asking\nthread 'arp::probe' (12) panicked at tests/arp.rs:7:5:\nno answer";
        assert_eq!(
            outcome.failures,
            [TestFailure {
                test: "arp::probe".to_owned(),
                message: message.to_owned()
            }]
        );
        assert!(!outcome.is_success());
    }

    #[test]
    fn crash_after_passing_tests_is_a_failure() {
        let good = "test result: ok. 5 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out";
        assert!(outcome(good, Ok(0)).is_success());
        let crashed = outcome(good, Ok(139));
        assert!(!crashed.is_success());
        let message = &crashed.failures[0].message;
        assert!(message.starts_with("exited with status 139"), "{message}");
    }

    #[test]
    fn partial_libtest_output_yields_running_test_and_progress() {
        let log =
            LibtestLog::parse("running 3 tests\ntest a ... ok\ntest slow ... said by a child\n");
        assert_eq!(log.running.as_deref(), Some("slow"));
        assert_eq!(log.counts.passed, 1);
        assert_eq!(log.progress(), "running slow, 1 of 3 tests done");
        assert_eq!(LibtestLog::parse("").progress(), "starting");
        let log = LibtestLog::parse(
            "running 2 tests\ntest slow ... said\nFAILED\ntest b ... ignored, x\n",
        );
        assert_eq!(
            (log.running, &*log.failed),
            (None, &["slow".to_owned()][..])
        );
        assert_eq!((log.counts.failed, log.counts.ignored), (1, 1));
    }

    #[test]
    fn killed_test_is_reported_and_earlier_results_count() {
        let output = "running 4 tests\ntest a ... ok\ntest b ... FAILED\ntest hangs ... ";
        for status in [Ok(124), Err(anyhow::anyhow!("not done after 1200 s"))] {
            let killed = outcome(output, status);
            assert_eq!((killed.counts.passed, killed.counts.failed), (1, 2));
            let names = killed.failures.iter().map(|failure| failure.test.as_str());
            assert_eq!(Vec::from_iter(names), ["b", "hangs"]);
            let message = &killed.failures[1].message;
            assert!(
                message
                    .starts_with("the run stopped during this test, with 1 more not yet started: "),
                "{message}"
            );
        }
    }

    #[test]
    fn test_that_prints_the_marker_is_skipped_instead_of_passed() {
        let output = "test a ... ok\ntest b ... ok\ntest c ... SKIPPED: uncaptured\nok\n\n\
            successes:\n\n---- a stdout ----\ntest inner ... FAILED\nnot SKIPPED: x\n\n\
            ---- b stdout ----\nSKIPPED: no tool\n\nsuccesses:\n    a\n    b\n    c\n\n\
            test result: ok. 3 passed; 0 failed; 0 ignored; 0 measured\n";
        let outcome = outcome(output, Ok(0));
        assert!(outcome.is_success() && outcome.failures.is_empty());
        assert_eq!((outcome.counts.passed, outcome.counts.skipped), (1, 2));
        assert_eq!(outcome.passed, ["a"]);
        assert_eq!(outcome.skipped["b"], "no tool");
    }
}
