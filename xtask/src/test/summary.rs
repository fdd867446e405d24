//! The end of a test run, as a person or a pipeline reads it: a table, and then what to know of it, which fits on a
//! screen.

use std::time::Duration;

use super::board::{Board, Done};
use super::outcome::{Counts, Failure};
use super::places::Place;
use super::skipped::Skipped;
use super::task::Task;
use crate::table;

/// Lines after the table.
const CLOSING: usize = 40;

/// Lines that a failure takes at least: below, its cause would be cut off.
const FAILURE: usize = 8;

/// Characters of a line that is quoted.
const WIDTH: usize = 300;

/// What the run was about, besides its tasks.
pub struct Summary<'a> {
    pub skipped: Skipped,
    /// Repeats the random choices of property tests.
    pub seed: &'a str,
    /// Where the time went.
    pub time: String,
    /// Whether somebody must not take what was left out for success.
    pub is_pipeline: bool,
}

/// Prints it; returns the exit status.
pub fn print(board: &Board, summary: &Summary<'_>) -> i32 {
    println!("\n{}", table(board.tasks(), board.done()));
    let (lines, status) = closing(board.tasks(), board.done(), summary);
    println!("{}", lines.join("\n"));
    status
}

/// A row for each subject and place.
fn table(tasks: &[Task], done: &[Done]) -> String {
    struct Row<'a> {
        name: &'a str,
        place: Place,
        counts: Counts,
        took: Duration,
        verdict: &'static str,
    }
    let mut rows: Vec<Row<'_>> = Vec::new();
    for one in done {
        let task = &tasks[one.task];
        let (name, place) = (task.binary.name.as_str(), task.place);
        let known = rows
            .iter()
            .position(|row| (row.name, row.place) == (name, place));
        let at = known.unwrap_or_else(|| {
            rows.push(Row {
                name,
                place,
                counts: Counts::default(),
                took: Duration::ZERO,
                verdict: "ok",
            });
            rows.len() - 1
        });
        let row = &mut rows[at];
        row.counts += one.ended.counts();
        row.took += one.ended.last().outcome.took;
        if !one.ended.last().outcome.is_good() {
            row.verdict = "FAILED";
        } else if one.ended.is_unsteady() && row.verdict == "ok" {
            row.verdict = "flaky";
        }
    }
    rows.sort_by(|a, b| (a.name, a.place).cmp(&(b.name, b.place)));
    let head = [
        "tests", "where", "passed", "failed", "ignored", "time", "result",
    ];
    let mut cells = vec![head.map(str::to_owned).to_vec()];
    cells.extend(rows.into_iter().map(|row| {
        vec![
            row.name.to_owned(),
            row.place.to_string(),
            row.counts.passed.to_string(),
            row.counts.failed.to_string(),
            row.counts.ignored.to_string(),
            format!("{:.0} s", row.took.as_secs_f32()),
            row.verdict.to_owned(),
        ]
    }));
    table::render(&cells)
}

fn closing(tasks: &[Task], done: &[Done], summary: &Summary<'_>) -> (Vec<String>, i32) {
    let name = |done: &Done| {
        let task = &tasks[done.task];
        format!("{} ({})", task.name(), task.place)
    };
    let mut total = Counts::default();
    for one in done {
        total += one.ended.counts();
    }
    let (mut after, mut status) = (Vec::new(), 0);
    for unsteady in done.iter().filter(|done| done.ended.is_unsteady()) {
        after.push(format!(
            "flaky: {} failed, then passed on retry{}",
            name(unsteady),
            logs(unsteady)
        ));
    }
    let failed = done
        .iter()
        .filter(|done| !done.ended.last().outcome.is_good());
    let failed: Vec<&Done> = failed.collect();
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
    if summary.is_pipeline && !summary.skipped.is_empty() {
        after.push("skipped tests count as a failure because CI=true is set".to_owned());
        status = 1;
    }
    let Counts {
        passed,
        failed: lost,
        ignored,
    } = total;
    let verdict = if status == 0 { "ok" } else { "FAILED" };
    after.push(format!(
        "all tests: {verdict}. {passed} passed; {lost} failed; {ignored} ignored"
    ));
    after.push(summary.time.clone());

    // Whatever happened, the last failures and the verdict stay in sight.
    let room = CLOSING.saturating_sub(after.len());
    let shown = failed.len().min(room / FAILURE);
    let each = room.checked_div(shown).unwrap_or_default();
    let mut lines: Vec<String> = Vec::new();
    for one in &failed[failed.len() - shown..] {
        lines.push(format!("FAILED {}{}", name(one), logs(one)));
        let words = said(&one.ended.last().outcome.failures);
        lines.extend(shorten(&words, each - 1));
    }
    let cut = after.len().saturating_sub(CLOSING);
    lines.extend(after.into_iter().skip(cut));
    (lines, status)
}

fn logs(done: &Done) -> String {
    let logs: Vec<_> = done.logs.iter().map(|log| log.display()).collect();
    match logs.as_slice() {
        [] => String::new(),
        [log] => format!("; log: {log}"),
        [first, .., last] => format!("; logs: {first} and {last}"),
    }
}

/// What failed tests said, each under its name where there are several.
fn said(failures: &[Failure]) -> Vec<String> {
    let mut lines = Vec::new();
    for Failure { test, words } in failures {
        if failures.len() > 1 {
            lines.push(format!("  {test}:"));
        }
        lines.extend(words.lines().map(|line| format!("  {}", cut(line))));
    }
    lines
}

fn cut(line: &str) -> String {
    match line.char_indices().nth(WIDTH) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line.to_owned(),
    }
}

/// The beginning and, as errors end with their cause, more of the end.
fn shorten(lines: &[String], room: usize) -> Vec<String> {
    if lines.len() <= room || room < 4 {
        return lines.iter().take(room).cloned().collect();
    }
    let first = room / 4;
    let last = room - first - 1;
    let left_out = lines.len() - first - last;
    let middle = [format!("  … {left_out} lines omitted …")];
    [&lines[..first], &middle, &lines[lines.len() - last..]].concat()
}

#[cfg(test)]
mod tests {
    use super::super::board::Ended;
    use super::super::outcome::Outcome;
    use super::super::pool::Attempt;
    use super::super::skipped::Reason;
    use super::super::task::testing::task;
    use super::*;

    fn summary() -> Summary<'static> {
        Summary {
            skipped: Skipped::default(),
            seed: "7",
            time: String::new(),
            is_pipeline: true,
        }
    }

    fn attempt(verdict: &str, words: &str) -> Attempt {
        let output = format!(
            "running 1 test\ntest a ... {verdict}\n\nfailures:\n\n---- a stdout ----\n{words}\n\nfailures:\n    a\n"
        );
        let status = if verdict == "ok" { 0 } else { 101 };
        Attempt {
            outcome: Outcome::of(&output, Ok(status), Duration::ZERO),
            log: output.into(),
        }
    }

    fn done(task: usize, ended: Ended) -> Done {
        let logs = vec!["logs/a.1.log".into()];
        Done { task, ended, logs }
    }

    fn tasks(count: usize) -> Vec<Task> {
        vec![task("a", Place::Here); count]
    }

    #[test]
    fn failures_close_with_their_cause_on_forty_lines_however_many_there_are() {
        let long: String = (0..500).map(|line| format!("line {line}\n")).collect();
        let words = long + "Caused by:\n    nobody answers";
        for count in [1, 3, 70] {
            let failed = |task| done(task, Ended::Once(attempt("FAILED", &words)));
            let all: Vec<Done> = (0..count).map(failed).collect();
            let (lines, status) = closing(&tasks(count + 1), &all, &summary());
            assert_eq!(status, 1);
            assert!(lines.len() <= CLOSING, "{count}: {lines:#?}");
            assert!(lines[0].starts_with("FAILED a (running kernel); log: "));
            assert!(
                lines.contains(&"      nobody answers".to_owned()),
                "{lines:#?}"
            );
        }
    }

    #[test]
    fn an_unsteady_test_is_named_and_does_not_fail_the_run() {
        let twice = Ended::Twice(attempt("FAILED", "late"), attempt("ok", ""));
        let (lines, status) = closing(&tasks(1), &[done(0, twice)], &summary());
        assert_eq!(status, 0);
        assert!(
            lines[0].starts_with("flaky: a (running kernel)"),
            "{lines:?}"
        );
        assert!(lines[1].ends_with("PROPTEST_RNG_SEED=7"), "{lines:?}");
    }

    #[test]
    fn skipped_tests_get_one_notice_and_fail_only_in_ci() {
        let good = [done(0, Ended::Once(attempt("ok", "")))];
        for reason in [Reason::Root, Reason::Micromamba, Reason::PreviousRelease] {
            for is_pipeline in [true, false] {
                let mut summary = Summary {
                    is_pipeline,
                    ..summary()
                };
                summary.skipped.add(reason, "plain_tcp");
                summary.skipped.add(reason, "plain_web");
                let (lines, status) = closing(&tasks(1), &good, &summary);
                assert_eq!(status, i32::from(is_pipeline));
                let notices: Vec<_> = lines.iter().filter(|it| it.contains("plain_")).collect();
                assert_eq!(notices.len(), 1, "{lines:?}");
                assert!(notices[0].contains("plain_tcp, plain_web. To include them"));
            }
        }
    }

    #[test]
    fn no_test_at_all_is_a_failure() {
        let none = Attempt {
            outcome: Outcome::of("running 0 tests\n", Ok(0), Duration::ZERO),
            log: Vec::new(),
        };
        let (_, status) = closing(&tasks(1), &[done(0, Ended::Once(none))], &summary());
        assert_eq!(status, 1);
    }
}
