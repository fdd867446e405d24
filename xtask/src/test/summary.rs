//! Prints the summary of a test run: a result table, the most expensive tasks, and a footer with
//! the failures and the overall result. The footer fits on one screen.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::environments::TestEnvironment;
use super::outcome::{TestCounts, TestFailure};
use super::reporter::{FinishedTask, Reporter};
use super::skipped::Skipped;
use super::task::Task;
use crate::{table, ui};

/// Number of tasks in the table of costs.
const MOST_EXPENSIVE_TASKS: usize = 20;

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
    /// Further lines about the tests that did not run.
    pub omissions: Vec<String>,
    /// The tests that `--resume` omitted, once for each environment.
    pub resumed: Vec<String>,
    /// The seed that reproduces the inputs of the property tests.
    pub seed: &'a str,
    /// The formatted durations of the run's phases.
    pub time: String,
    /// Whether this is a CI run, in which skipped tests count as a failure.
    pub is_ci: bool,
}

/// Prints the result table and the footer, and returns the exit status for xtask.
pub fn print(reporter: &Reporter, summary: &Summary<'_>) -> i32 {
    if !reporter.finished().is_empty() {
        ui::result(format_args!(
            "\n{}",
            render_table(reporter.tasks(), reporter.finished())
        ));
        ui::result(render_costs(reporter.tasks(), reporter.finished()));
    }
    let (lines, status) = render_footer(reporter.tasks(), reporter.finished(), summary);
    ui::result(lines.join("\n"));
    status
}

/// Renders a table with one row per test module and environment.
fn render_table(tasks: &[Task], done: &[FinishedTask]) -> String {
    struct Row<'a> {
        name: &'a str,
        env: TestEnvironment,
        counts: TestCounts,
        duration: Duration,
        cpu_time: Duration,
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
                cpu_time: Duration::ZERO,
                verdict: "ok",
            });
            rows.len() - 1
        });
        let row = &mut rows[at];
        row.counts += finished.result.counts();
        row.duration += finished.result.wall_time();
        row.cpu_time += finished.result.cpu_time();
        if !finished.result.last_attempt().outcome.is_success() {
            row.verdict = "FAILED";
        } else if finished.result.is_flaky() && row.verdict == "ok" {
            row.verdict = "flaky";
        }
    }
    rows.sort_by(|a, b| (a.name, a.env).cmp(&(b.name, b.env)));
    let header = [
        "tests", "where", "passed", "failed", "ignored", "skipped", "CPU", "time", "result",
    ];
    let mut cells = vec![header.map(str::to_owned).to_vec()];
    cells.extend(rows.into_iter().map(|row| {
        vec![
            row.name.to_owned(),
            row.env.to_string(),
            row.counts.passed.to_string(),
            row.counts.failed.to_string(),
            row.counts.ignored.to_string(),
            row.counts.skipped.to_string(),
            seconds(row.cpu_time),
            seconds(row.duration),
            row.verdict.to_owned(),
        ]
    }));
    table::render(&cells)
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f32())
}

/// Renders the tasks that used the most CPU time, and the totals of all tasks.
fn render_costs(tasks: &[Task], done: &[FinishedTask]) -> String {
    let mut done = Vec::from_iter(done);
    done.sort_by_key(|it| Reverse(it.result.cpu_time()));
    let mut cells = vec![
        ["most expensive tests", "where", "CPU", "wall"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for FinishedTask { task, result, .. } in done.iter().take(MOST_EXPENSIVE_TASKS) {
        let task = &tasks[*task];
        cells.push(vec![
            task.name(),
            task.env.to_string(),
            seconds(result.cpu_time()),
            seconds(result.wall_time()),
        ]);
    }
    cells.push(vec![
        "sum of all tests".to_owned(),
        String::new(),
        seconds(done.iter().map(|it| it.result.cpu_time()).sum()),
        seconds(done.iter().map(|it| it.result.wall_time()).sum()),
    ]);
    table::render(&cells)
}

/// Lists the tests that reported a skip and passed in no other environment, in one notice for each
/// reason.
fn unchecked_tests(tasks: &[Task], done: &[FinishedTask], resumed: &[String]) -> BTreeSet<String> {
    let outcomes = done.iter().flat_map(|done| {
        let binary = &tasks[done.task].binary.name;
        done.result
            .attempts()
            .into_iter()
            .map(move |it| (binary, &it.outcome))
    });
    let mut by_reason = BTreeMap::<_, BTreeSet<&str>>::new();
    for (binary, outcome) in outcomes.clone() {
        for (test, reason) in &outcome.skipped {
            let mut same_binary = outcomes.clone().filter(|(other, _)| *other == binary);
            if !resumed.contains(test) && !same_binary.any(|(_, it)| it.passed.contains(test)) {
                by_reason.entry(reason).or_default().insert(test);
            }
        }
    }
    let notices = by_reason
        .into_iter()
        .map(|(reason, tests)| format!("skipped {}: {reason}", Vec::from_iter(tests).join(", ")));
    notices.collect()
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
        let tests = flaky
            .result
            .verdicts()
            .into_iter()
            .filter(|it| it.1 == "flaky");
        let tests = Vec::from_iter(tests.map(|(test, _)| test.as_str())).join(", ");
        let task = &tasks[flaky.task];
        after.push(format!(
            "flaky: {} ({}) failed, then passed on retry{}",
            if tests.is_empty() { task.name() } else { tests },
            task.env,
            format_log_paths(flaky)
        ));
    }
    let failed = done
        .iter()
        .filter(|done| !done.result.last_attempt().outcome.is_success());
    let failed: Vec<&FinishedTask> = failed.collect();
    if !tasks.is_empty() && failed.is_empty() && total.passed + total.skipped == 0 {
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
    after.extend(summary.omissions.iter().cloned());
    let unchecked = unchecked_tests(tasks, done, &summary.resumed);
    let has_skips = !summary.skipped.is_empty() || !unchecked.is_empty();
    if total.skipped > 0 && unchecked.is_empty() {
        after.push("each test that reported a skip passed on another kernel".to_owned());
    }
    after.extend(unchecked);
    if summary.is_ci && has_skips {
        after.push("skipped tests count as a failure because CI=true is set".to_owned());
        status = 1;
    }
    let TestCounts {
        passed,
        failed: failed_count,
        ignored,
        skipped,
    } = total;
    let resumed = match summary.resumed.len() {
        0 => String::new(),
        count => format!("; {count} passed earlier (--resume)"),
    };
    let verdict = if status == 0 { "ok" } else { "FAILED" };
    after.push(format!(
        "all tests: {verdict}. {passed} passed; {failed_count} failed; {ignored} ignored; \
         {skipped} skipped{resumed}"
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
    use super::super::reporter::TaskResult;
    use super::super::skipped::SkipReason;
    use super::super::task::testing::task;
    use super::super::worker::Attempt;
    use super::*;

    fn summary() -> Summary<'static> {
        Summary {
            skipped: Skipped::default(),
            omissions: Vec::new(),
            seed: "7",
            resumed: Vec::new(),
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
            cpu_time: Duration::ZERO,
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
            cpu_time: Duration::ZERO,
        };
        let (_, status) =
            render_footer(&tasks(1), &[done(0, TaskResult::Single(none))], &summary());
        assert_eq!(status, 1);
    }

    #[test]
    fn reported_skip_fails_ci_unless_the_test_passes_in_another_environment() {
        let run = |task, message| done(task, TaskResult::Single(attempt("ok", message)));
        let both = [run(0, "SKIPPED: no TCX"), run(1, "")];
        assert_eq!(render_footer(&tasks(2), &both, &summary()).1, 0);
        for is_ci in [true, false] {
            let (lines, status) =
                render_footer(&tasks(1), &both[..1], &Summary { is_ci, ..summary() });
            assert_eq!(
                (lines[0].as_str(), status),
                ("skipped a: no TCX", i32::from(is_ci))
            );
        }
    }

    #[test]
    fn run_with_only_skipped_tests_fails_only_in_ci() {
        for is_ci in [true, false] {
            let mut summary = Summary { is_ci, ..summary() };
            summary.skipped.add(SkipReason::Root, "plain_tcp");
            assert_eq!(render_footer(&[], &[], &summary).1, i32::from(is_ci));
        }
    }
}
