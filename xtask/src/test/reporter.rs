//! Prints the progress and results of the test workers, and saves the logs of failed tasks.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::environments::counts_instructions;
use super::outcome::{LibtestLog, TestCounts, without_successes};
use super::task::Task;
use super::worker::Attempt;
use crate::ui;
use crate::vm::{self, Stream};

/// An event that the pool sends to the [`Reporter`] about a task.
pub enum TaskEvent {
    Started,
    Output(Stream, Vec<u8>),
    /// The first attempt failed. The task will be retried when no other task is running.
    Retrying(Attempt),
    RetryStarted,
    Finished(TaskResult),
}

/// The attempts of a finished task.
#[derive(Debug, Clone)]
pub enum TaskResult {
    Single(Attempt),
    /// The failed first attempt, and the retry that ran with no other tasks.
    Retried(Attempt, Attempt),
}

impl TaskResult {
    /// Returns the attempt that determines whether the task passed.
    pub const fn last_attempt(&self) -> &Attempt {
        match self {
            Self::Single(attempt) | Self::Retried(_, attempt) => attempt,
        }
    }

    pub fn attempts(&self) -> Vec<&Attempt> {
        match self {
            Self::Single(attempt) => vec![attempt],
            Self::Retried(first, second) => vec![first, second],
        }
    }

    /// Returns the CPU time of all attempts.
    pub fn cpu_time(&self) -> Duration {
        self.attempts().iter().map(|it| it.cpu_time).sum()
    }

    /// Returns the wall time of all attempts.
    pub fn wall_time(&self) -> Duration {
        self.attempts().iter().map(|it| it.outcome.duration).sum()
    }

    /// Returns the result of each test across the attempts.
    pub fn verdicts(&self) -> BTreeMap<&String, &'static str> {
        let mut verdicts = BTreeMap::new();
        for (test, verdict) in self
            .attempts()
            .into_iter()
            .flat_map(|it| it.outcome.verdicts())
        {
            if verdicts.insert(test, verdict) == Some("FAILED") && verdict == "ok" {
                verdicts.insert(test, "flaky");
            }
        }
        verdicts
    }

    /// Whether the task failed at first and passed on retry.
    pub const fn is_flaky(&self) -> bool {
        matches!(self, Self::Retried(_, second) if second.outcome.is_success())
    }

    /// Returns the test counts across both attempts, counting each retried test only once.
    pub fn counts(&self) -> TestCounts {
        let mut counts = self.last_attempt().outcome.counts;
        if let Self::Retried(first, _) = self
            && first.outcome.is_complete
        {
            let first = first.outcome.counts;
            counts += TestCounts { failed: 0, ..first };
        }
        counts
    }
}

/// The result of a task, with the task's index in [`Reporter::tasks`].
#[derive(Debug)]
pub struct FinishedTask {
    pub task: usize,
    pub result: TaskResult,
    /// The log files of a failed or flaky task, one per attempt.
    pub logs: Vec<PathBuf>,
}

/// Prints task events as they arrive, and collects the results.
pub struct Reporter {
    tasks: Vec<Task>,
    /// The directory in which the logs of failed tasks are saved.
    logs: PathBuf,
    running: Vec<RunningTask>,
    finished: Vec<FinishedTask>,
}

struct RunningTask {
    task: usize,
    started: Instant,
    /// The stdout of the current attempt so far.
    stdout: Vec<u8>,
    is_retry: bool,
}

impl Reporter {
    pub fn new(tasks: Vec<Task>, logs: PathBuf) -> Self {
        Self {
            tasks,
            logs,
            running: Vec::new(),
            finished: Vec::new(),
        }
    }

    pub fn tasks(&self) -> &[Task] {
        &self.tasks
    }

    pub fn finished(&self) -> &[FinishedTask] {
        &self.finished
    }

    /// Whether the most recently finished task failed, even after any retry.
    pub fn has_failed(&self) -> bool {
        let last = self.finished.last();
        last.is_some_and(|done| !done.result.last_attempt().outcome.is_success())
    }

    /// Whether test output is printed live, which is the case if there is only one task.
    fn streams_output(&self) -> bool {
        self.tasks().len() == 1
    }

    pub fn handle_event(&mut self, task: usize, event: TaskEvent) {
        let at = self.running.iter().position(|r| r.task == task);
        match (event, at) {
            (event @ (TaskEvent::Started | TaskEvent::RetryStarted), _) => {
                if self.streams_output() {
                    let name = self.task_label(task);
                    ui::step(name);
                }
                self.running.push(RunningTask {
                    task,
                    started: Instant::now(),
                    stdout: Vec::new(),
                    is_retry: matches!(event, TaskEvent::RetryStarted),
                });
            }
            (TaskEvent::Output(stream, bytes), Some(at)) => {
                if self.streams_output() {
                    vm::write_to_stdio(stream, &bytes);
                }
                if stream == Stream::Out {
                    self.running[at].stdout.extend(bytes);
                }
            }
            (TaskEvent::Retrying(first), Some(at)) => {
                self.running.remove(at);
                self.print_failure(&first);
                let name = self.task_label(task);
                ui::warn(format_args!(
                    "{name} failed; it will be retried with no other tests running"
                ));
            }
            (TaskEvent::Finished(result), Some(at)) => {
                self.running.remove(at);
                self.finish_task(task, result);
            }
            (TaskEvent::Output(..) | TaskEvent::Retrying(_) | TaskEvent::Finished(_), None) => {
                unreachable!("received an event for a task that has not started")
            }
        }
    }

    fn finish_task(&mut self, task: usize, result: TaskResult) {
        let outcome = &result.last_attempt().outcome;
        let verdict = match (outcome.is_success(), result.is_flaky()) {
            (false, _) => "FAILED",
            (true, true) => "flaky",
            (true, false) if outcome.counts.passed == 0 && outcome.counts.skipped > 0 => "skipped",
            (true, false) => "ok",
        };
        let failed = !outcome.is_success() || result.is_flaky();
        if !outcome.is_success() {
            self.print_failure(result.last_attempt());
        }
        ui::result(format_args!(
            "{verdict:8} {:4.0} s {:6.1} CPU-s  {}",
            result.wall_time().as_secs_f32(),
            result.cpu_time().as_secs_f32(),
            self.task_label(task)
        ));
        let finished = &self.tasks[task];
        if finished.may_run_multiple_tests() && finished.shared_cluster().is_some() {
            for (test, verdict) in result.verdicts() {
                ui::result(format_args!("  {verdict:29} {test}"));
            }
        }
        let is_measurement = finished.is_exclusive
            || (finished.is_long && counts_instructions(&finished.binary.name));
        if is_measurement && outcome.is_success() && !self.streams_output() {
            // The output of a measurement contains its results.
            vm::write_to_stdio(Stream::Out, &result.last_attempt().log);
        }
        let logs = match failed.then(|| self.save_logs(task, &result)) {
            Some(Err(error)) => {
                ui::warn(format_args!("{error:#}"));
                Vec::new()
            }
            Some(Ok(logs)) => logs,
            None => Vec::new(),
        };
        self.finished.push(FinishedTask { task, result, logs });
    }

    fn task_label(&self, task: usize) -> String {
        let task = &self.tasks()[task];
        format!("{} ({})", task.name(), task.env)
    }

    /// Prints a failed attempt's output, unless it was already printed live. If the attempt ended
    /// abnormally, also prints the reason.
    fn print_failure(&self, attempt: &Attempt) {
        if !self.streams_output() {
            let log = without_successes(&String::from_utf8_lossy(&attempt.log));
            vm::write_to_stdio(Stream::Out, log.as_bytes());
            vm::write_to_stdio(Stream::Out, b"\n");
        }
        if !attempt.outcome.is_complete {
            for failure in &attempt.outcome.failures {
                ui::warn(&failure.message);
            }
        }
    }

    /// Writes one log file per attempt, and returns the paths.
    fn save_logs(&self, task: usize, result: &TaskResult) -> Result<Vec<PathBuf>> {
        fs::create_dir_all(&self.logs)
            .with_context(|| format!("failed to create {}", self.logs.display()))?;
        let plain = |c: char| if c.is_alphanumeric() { c } else { '_' };
        let name: String = self.task_label(task).chars().map(plain).collect();
        let files = (1..).zip(result.attempts()).map(|(number, attempt)| {
            let file = self.logs.join(format!("{name}.{number}.log"));
            fs::write(&file, &attempt.log)
                .with_context(|| format!("failed to write {}", file.display()))?;
            Ok(file)
        });
        files.collect()
    }

    /// Prints the number of finished tasks and the progress of the running ones.
    pub fn print_progress(&self) {
        if self.streams_output() || self.running.is_empty() {
            return;
        }
        let lines: Vec<String> = self
            .running
            .iter()
            .map(|running| {
                let mut line = self.task_label(running.task);
                if running.is_retry {
                    line += ", retry";
                }
                if self.tasks()[running.task].may_run_multiple_tests() {
                    let log = LibtestLog::parse(&String::from_utf8_lossy(&running.stdout));
                    line += &format!(", {}", log.progress());
                }
                format!("{line}, {} s", running.started.elapsed().as_secs())
            })
            .collect();
        ui::note(format_args!(
            "{} of {} done; running {}",
            self.finished.len(),
            self.tasks().len(),
            lines.join("; ")
        ));
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::super::environments::TestEnvironment;
    use super::super::outcome::TestOutcome;
    use super::super::task::testing::task;
    use super::*;

    /// Creates an `Attempt` whose outcome is parsed from `output`, but whose log omits that text.
    /// The reporter prints the log, and libtest lines in it would be mistaken for results of
    /// xtask's own tests.
    fn attempt(output: &str, status: Result<i32>) -> Attempt {
        let log = format!("status {status:?}").into_bytes();
        Attempt {
            outcome: TestOutcome::from_output(output, status, Duration::ZERO),
            log,
            cpu_time: Duration::ZERO,
        }
    }

    #[test]
    fn test_passing_on_retry_is_flaky_and_counted_once() {
        let first = attempt(
            "running 2 tests\ntest a ... ok\ntest b ... FAILED\n",
            Ok(101),
        );
        let second = attempt("running 1 test\ntest b ... ok\n", Ok(0));
        let result = TaskResult::Retried(first.clone(), second);
        assert!(result.is_flaky());
        assert_eq!(
            Vec::from_iter(result.verdicts().into_values()),
            ["ok", "flaky"]
        );
        assert_eq!((result.counts().passed, result.counts().failed), (2, 0));
        assert!(!TaskResult::Retried(first.clone(), first).is_flaky());
        // After a crash, the retry reruns every test, so the first attempt's results do not count.
        let died = attempt("running 2 tests\ntest a ... ok\n", Err(anyhow!("it died")));
        let complete = attempt("running 2 tests\ntest a ... ok\ntest b ... ok\n", Ok(0));
        assert_eq!(TaskResult::Retried(died, complete).counts().passed, 2);
    }

    #[test]
    fn logs_of_both_attempts_of_a_retried_test_are_saved() {
        let name = format!("overlay-logs-{}", std::process::id());
        let logs = std::env::temp_dir().join(name);
        let tasks = ["a", "b"]
            .map(|name| task(name, TestEnvironment::Host))
            .to_vec();
        let mut reporter = Reporter::new(tasks, logs.clone());
        let (bad, good) = (
            "running 1 test\ntest a ... FAILED\n",
            "running 1 test\ntest a ... ok\n",
        );
        reporter.handle_event(1, TaskEvent::Started);
        reporter.handle_event(0, TaskEvent::Started);
        reporter.handle_event(0, TaskEvent::Retrying(attempt(bad, Ok(101))));
        reporter.handle_event(0, TaskEvent::RetryStarted);
        let result = TaskResult::Retried(attempt(bad, Ok(101)), attempt(good, Ok(0)));
        reporter.handle_event(0, TaskEvent::Finished(result));
        assert!(!reporter.has_failed());
        let saved = reporter.finished()[0].logs.iter().map(fs::read_to_string);
        let saved: Vec<String> = saved.map(|text| text.expect("a log")).collect();
        assert_eq!(saved, ["status Ok(101)", "status Ok(0)"]);
        reporter.handle_event(
            1,
            TaskEvent::Finished(TaskResult::Single(attempt(bad, Ok(101)))),
        );
        assert!(reporter.has_failed());
        fs::remove_dir_all(&logs).expect("a directory to remove");
    }
}
