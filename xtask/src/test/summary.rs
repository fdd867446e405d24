//! Prints the summary of a test run: a result table, and a footer with the failures and the overall
//! result. The footer fits on one screen.

use std::time::Duration;

use super::environments::TestEnvironment;
use super::outcome::{TestCounts, TestFailure};
use super::reporter::{FinishedTask, Reporter};
use super::skipped::Skipped;
use super::task::Task;
use crate::table;

/// Maximum number of lines that are printed after the result table.
const MAX_FOOTER_LINES: usize = 40;

/// Minimum number of footer lines for each failure that is shown. Fewer lines would cut off the
/// cause.
const MIN_FAILURE_LINES: usize = 8;

/// Lines of failure output are truncated to this many characters.
const MAX_LINE_CHARS: usize = 300;

/// Information for the summary, in addition to the task results.
pub struct Summary<'a> {
    pub skipped: Skipped,
    /// The seed that reproduces the inputs of the property tests.
    pub seed: &'a str,
    /// The formatted durations of the run's phases.
    pub time: String,
    /// Whether this is a CI run, in which skipped tests count as a failure.
    pub is_ci: bool,
}

/// Prints the result table and the footer, and returns the exit status for xtask.
pub fn print(reporter: &Reporter, summary: &Summary<'_>) -> i32 {
    println!("\n{}", render_table(reporter.tasks(), reporter.finished()));
    let (lines, status) = render_footer(reporter.tasks(), reporter.finished(), summary);
    println!("{}", lines.join("\n"));
    status
}

/// Renders a table with one row per test module and environment.
fn render_table(tasks: &[Task], done: &[FinishedTask]) -> String {
    struct Row<'a> {
        name: &'a str,
        env: TestEnvironment,
        counts: TestCounts,
        duration: Duration,
        verdict: &'static str,
    }
    let mut rows: Vec<Row<'_>> = Vec::new();
    for finished in done {
        let task = &tasks[finished.task];
        let (name, env) = (task.binary.name.as_str(), task.env);
        let known = rows
            .iter()
            .position(|row| (row.name, row.env) == (name, env));
        let at = known.unwrap_or_else(|| {
            rows.push(Row {
                name,
                env,
                counts: TestCounts::default(),
                duration: Duration::ZERO,
                verdict: "ok",
            });
            rows.len() - 1
        });
        let row = &mut rows[at];
        row.counts += finished.result.counts();
        row.duration += finished.result.last_attempt().outcome.duration;
        if !finished.result.last_attempt().outcome.is_success() {
            row.verdict = "FAILED";
        } else if finished.result.is_flaky() && row.verdict == "ok" {
            row.verdict = "flaky";
        }
    }
    rows.sort_by(|a, b| (a.name, a.env).cmp(&(b.name, b.env)));
    let header = [
        "tests", "where", "passed", "failed", "ignored", "time", "result",
    ];
    let mut cells = vec![header.map(str::to_owned).to_vec()];
    cells.extend(rows.into_iter().map(|row| {
        vec![
            row.name.to_owned(),
            row.env.to_string(),
            row.counts.passed.to_string(),
            row.counts.failed.to_string(),
            row.counts.ignored.to_string(),
            format!("{:.0} s", row.duration.as_secs_f32()),
            row.verdict.to_owned(),
        ]
    }));
    table::render(&cells)
}

fn render_footer(
    tasks: &[Task],
    done: &[FinishedTask],
    summary: &Summary<'_>,
) -> (Vec<String>, i32) {
    let name = |done: &FinishedTask| {
        let task = &tasks[done.task];
        format!("{} ({})", task.name(), task.env)
    };
    let mut total = TestCounts::default();
    for finished in done {
        total += finished.result.counts();
    }
    let (mut after, mut status) = (Vec::new(), 0);
    for flaky in done.iter().filter(|done| done.result.is_flaky()) {
        after.push(format!(
            "flaky: {} failed, then passed on retry{}",
            name(flaky),
            format_log_paths(flaky)
        ));
    }
    let failed = done
        .iter()
        .filter(|done| !done.result.last_attempt().outcome.is_success());
    let failed: Vec<&FinishedTask> = failed.collect();
    if total.passed + total.failed == 0 {
        after.push("no tests ran: check the filter".to_owned());
        status = 1;
    }
    if !failed.is_empty() {
        status = 1;
        let left = tasks.len() - done.len();
        if left > 0 {
            after.push(format!(
                "{left} test runs were skipped after the failure: use --no-fail-fast to run them"
            ));
        }
    }
    if !failed.is_empty() || !after.is_empty() {
        after.push(format!(
            "to repeat the property tests with the same inputs, set PROPTEST_RNG_SEED={}",
            summary.seed
        ));
    }
    after.extend(summary.skipped.notices());
    if summary.is_ci && !summary.skipped.is_empty() {
        after.push("skipped tests count as a failure because CI=true is set".to_owned());
        status = 1;
    }
    let TestCounts {
        passed,
        failed: failed_count,
        ignored,
    } = total;
    let verdict = if status == 0 { "ok" } else { "FAILED" };
    after.push(format!(
        "all tests: {verdict}. {passed} passed; {failed_count} failed; {ignored} ignored"
    ));
    after.push(summary.time.clone());

    // Reserve space for the overall result, and fill the remaining lines with the most recent
    // failures.
    let max_lines = MAX_FOOTER_LINES.saturating_sub(after.len());
    let shown = failed.len().min(max_lines / MIN_FAILURE_LINES);
    let each = max_lines.checked_div(shown).unwrap_or_default();
    let mut lines: Vec<String> = Vec::new();
    for finished in &failed[failed.len() - shown..] {
        lines.push(format!(
            "FAILED {}{}",
            name(finished),
            format_log_paths(finished)
        ));
        let message = failure_lines(&finished.result.last_attempt().outcome.failures);
        lines.extend(elide_middle(&message, each - 1));
    }
    let cut = after.len().saturating_sub(MAX_FOOTER_LINES);
    lines.extend(after.into_iter().skip(cut));
    (lines, status)
}

fn format_log_paths(done: &FinishedTask) -> String {
    let logs: Vec<_> = done.logs.iter().map(|log| log.display()).collect();
    match logs.as_slice() {
        [] => String::new(),
        [log] => format!("; log: {log}"),
        [first, .., last] => format!("; logs: {first} and {last}"),
    }
}

/// Formats the output of failed tests. If there are several, each is preceded by the test's name.
fn failure_lines(failures: &[TestFailure]) -> Vec<String> {
    let mut lines = Vec::new();
    for TestFailure { test, message } in failures {
        if failures.len() > 1 {
            lines.push(format!("  {test}:"));
        }
        lines.extend(
            message
                .lines()
                .map(|line| format!("  {}", truncate_line(line))),
        );
    }
    lines
}

fn truncate_line(line: &str) -> String {
    match line.char_indices().nth(MAX_LINE_CHARS) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line.to_owned(),
    }
}

/// Shortens `lines` to `max_lines` by omitting the middle. More lines are kept at the end, because
/// error messages end with their cause.
fn elide_middle(lines: &[String], max_lines: usize) -> Vec<String> {
    if lines.len() <= max_lines || max_lines < 4 {
        return lines.iter().take(max_lines).cloned().collect();
    }
    let first = max_lines / 4;
    let last = max_lines - first - 1;
    let omitted = lines.len() - first - last;
    let middle = [format!("  … {omitted} lines omitted …")];
    [&lines[..first], &middle, &lines[lines.len() - last..]].concat()
}

#[cfg(test)]
mod tests {
    use super::super::outcome::TestOutcome;
    use super::super::pool::Attempt;
    use super::super::reporter::TaskResult;
    use super::super::skipped::SkipReason;
    use super::super::task::testing::task;
    use super::*;

    fn summary() -> Summary<'static> {
        Summary {
            skipped: Skipped::default(),
            seed: "7",
            time: String::new(),
            is_ci: true,
        }
    }

    fn attempt(verdict: &str, message: &str) -> Attempt {
        let output = format!(
            "running 1 test\ntest a ... {verdict}\n\nfailures:\n\n---- a stdout ----\n{message}\n\nfailures:\n    a\n"
        );
        let status = if verdict == "ok" { 0 } else { 101 };
        Attempt {
            outcome: TestOutcome::from_output(&output, Ok(status), Duration::ZERO),
            log: output.into(),
        }
    }

    fn done(task: usize, result: TaskResult) -> FinishedTask {
        let logs = vec!["logs/a.1.log".into()];
        FinishedTask { task, result, logs }
    }

    fn tasks(count: usize) -> Vec<Task> {
        vec![task("a", TestEnvironment::Host); count]
    }

    #[test]
    fn test_summary_fits_forty_lines_and_keeps_failure_cause() {
        let long: String = (0..500).map(|line| format!("line {line}\n")).collect();
        let message = long + "Caused by:\n    nobody answers";
        for count in [1, 3, 70] {
            let failed = |task| done(task, TaskResult::Single(attempt("FAILED", &message)));
            let all: Vec<FinishedTask> = (0..count).map(failed).collect();
            let (lines, status) = render_footer(&tasks(count + 1), &all, &summary());
            assert_eq!(status, 1);
            assert!(lines.len() <= MAX_FOOTER_LINES, "{count}: {lines:#?}");
            assert!(lines[0].starts_with("FAILED a (running kernel); log: "));
            assert!(
                lines.contains(&"      nobody answers".to_owned()),
                "{lines:#?}"
            );
        }
    }

    #[test]
    fn flaky_test_is_listed_and_does_not_fail_the_run() {
        let twice = TaskResult::Retried(attempt("FAILED", "late"), attempt("ok", ""));
        let (lines, status) = render_footer(&tasks(1), &[done(0, twice)], &summary());
        assert_eq!(status, 0);
        assert!(
            lines[0].starts_with("flaky: a (running kernel)"),
            "{lines:?}"
        );
        assert!(lines[1].ends_with("PROPTEST_RNG_SEED=7"), "{lines:?}");
    }

    #[test]
    fn skipped_tests_get_one_notice_and_fail_only_in_ci() {
        let good = [done(0, TaskResult::Single(attempt("ok", "")))];
        for reason in [
            SkipReason::Root,
            SkipReason::Micromamba,
            SkipReason::PreviousRelease,
        ] {
            for is_ci in [true, false] {
                let mut summary = Summary { is_ci, ..summary() };
                summary.skipped.add(reason, "plain_tcp");
                summary.skipped.add(reason, "plain_web");
                let (lines, status) = render_footer(&tasks(1), &good, &summary);
                assert_eq!(status, i32::from(is_ci));
                let notices: Vec<_> = lines.iter().filter(|it| it.contains("plain_")).collect();
                assert_eq!(notices.len(), 1, "{lines:?}");
                assert!(notices[0].contains("plain_tcp, plain_web. To include them"));
            }
        }
    }

    #[test]
    fn running_no_tests_is_a_failure() {
        let none = Attempt {
            outcome: TestOutcome::from_output("running 0 tests\n", Ok(0), Duration::ZERO),
            log: Vec::new(),
        };
        let (_, status) =
            render_footer(&tasks(1), &[done(0, TaskResult::Single(none))], &summary());
        assert_eq!(status, 1);
    }
}
