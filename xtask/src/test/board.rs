//! What all workers do, as the user sees it.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result};

use super::outcome::{Counts, Log};
use super::pool::Attempt;
use super::queue::Queue;
use super::task::Task;
use crate::ui;
use crate::vm::{self, Stream};

/// What a worker tells of a task.
pub enum Event {
    Begun,
    Output(Stream, Vec<u8>),
    /// It failed, and runs again as soon as nothing else does.
    Again(Attempt),
    Ended(Ended),
}

/// How a task ended.
#[derive(Debug, Clone)]
pub enum Ended {
    Once(Attempt),
    /// It failed, and what failed ran again, alone.
    Twice(Attempt, Attempt),
}

impl Ended {
    /// The run that counts.
    pub const fn last(&self) -> &Attempt {
        match self {
            Self::Once(attempt) | Self::Twice(_, attempt) => attempt,
        }
    }

    /// Whether it held in the second run only.
    pub const fn is_unsteady(&self) -> bool {
        matches!(self, Self::Twice(_, second) if second.outcome.is_good())
    }

    /// Each test once.
    pub fn counts(&self) -> Counts {
        let mut counts = self.last().outcome.counts;
        if let Self::Twice(first, _) = self
            && first.outcome.is_complete
        {
            let first = first.outcome.counts;
            counts += Counts { failed: 0, ..first };
        }
        counts
    }
}

/// A task that has ended.
#[derive(Debug)]
pub struct Done {
    pub task: usize,
    pub ended: Ended,
    /// Files with all that a failed task printed, run by run.
    pub logs: Vec<PathBuf>,
}

/// Shows what happens, and keeps how tasks ended.
pub struct Board {
    queue: Arc<Queue>,
    /// Where logs of failed tasks are kept.
    logs: PathBuf,
    running: Vec<Running>,
    done: Vec<Done>,
}

struct Running {
    task: usize,
    since: Instant,
    /// Its standard output so far.
    out: Vec<u8>,
    again: bool,
}

impl Board {
    pub fn new(queue: Arc<Queue>, logs: PathBuf) -> Self {
        Self {
            queue,
            logs,
            running: Vec::new(),
            done: Vec::new(),
        }
    }

    pub fn tasks(&self) -> &[Task] {
        self.queue.tasks()
    }

    pub fn done(&self) -> &[Done] {
        &self.done
    }

    /// Whether a task failed for good.
    pub fn has_failed(&self) -> bool {
        let last = self.done.last();
        last.is_some_and(|done| !done.ended.last().outcome.is_good())
    }

    /// Whether output is shown as it comes.
    fn is_live(&self) -> bool {
        self.tasks().len() == 1
    }

    pub fn take(&mut self, task: usize, event: Event) {
        let at = self.running.iter().position(|r| r.task == task);
        match (event, at) {
            (Event::Begun, _) => {
                if self.is_live() {
                    let name = self.name(task);
                    ui::step(name);
                }
                self.running.push(Running {
                    task,
                    since: Instant::now(),
                    out: Vec::new(),
                    again: false,
                });
            }
            (Event::Output(stream, bytes), Some(at)) => {
                if self.is_live() {
                    vm::to_our_output(stream, &bytes);
                }
                if stream == Stream::Out {
                    self.running[at].out.extend(bytes);
                }
            }
            (Event::Again(first), Some(at)) => {
                self.running[at].out.clear();
                self.running[at].again = true;
                self.show(&first);
                let name = self.name(task);
                ui::warn(format_args!(
                    "{name} failed; retrying with no other tests running"
                ));
            }
            (Event::Ended(ended), Some(at)) => {
                self.running.remove(at);
                self.end(task, ended);
            }
            (Event::Output(..) | Event::Again(_) | Event::Ended(_), None) => {
                unreachable!("received an event for a task that has not started")
            }
        }
    }

    fn end(&mut self, task: usize, ended: Ended) {
        let outcome = &ended.last().outcome;
        let verdict = match (outcome.is_good(), ended.is_unsteady()) {
            (false, _) => "FAILED",
            (true, true) => "flaky",
            (true, false) => "ok",
        };
        let failed = !outcome.is_good() || ended.is_unsteady();
        if !outcome.is_good() {
            self.show(ended.last());
        }
        println!(
            "{verdict:8} {:4.0} s  {}",
            outcome.took.as_secs_f32(),
            self.name(task)
        );
        let logs = match failed.then(|| self.keep(task, &ended)) {
            Some(Err(error)) => {
                ui::warn(format_args!("{error:#}"));
                Vec::new()
            }
            Some(Ok(logs)) => logs,
            None => Vec::new(),
        };
        self.done.push(Done { task, ended, logs });
    }

    fn name(&self, task: usize) -> String {
        let task = &self.tasks()[task];
        format!("{} ({})", task.name(), task.place)
    }

    /// All that a failed run printed, unless it was shown as it came, and why it ended if that is not in it.
    fn show(&self, attempt: &Attempt) {
        if !self.is_live() {
            vm::to_our_output(Stream::Out, &attempt.log);
            vm::to_our_output(Stream::Out, b"\n");
        }
        if !attempt.outcome.is_complete {
            for failure in &attempt.outcome.failures {
                ui::warn(&failure.words);
            }
        }
    }

    /// Writes the logs of a task down, one file for each run.
    fn keep(&self, task: usize, ended: &Ended) -> Result<Vec<PathBuf>> {
        fs::create_dir_all(&self.logs)
            .with_context(|| format!("failed to create {}", self.logs.display()))?;
        let attempts = match ended {
            Ended::Once(attempt) => vec![attempt],
            Ended::Twice(first, second) => vec![first, second],
        };
        let plain = |c: char| if c.is_alphanumeric() { c } else { '_' };
        let name: String = self.name(task).chars().map(plain).collect();
        let files = (1..).zip(attempts).map(|(number, attempt)| {
            let file = self.logs.join(format!("{name}.{number}.log"));
            fs::write(&file, &attempt.log)
                .with_context(|| format!("failed to write {}", file.display()))?;
            Ok(file)
        });
        files.collect()
    }

    /// Says what still runs, to somebody who waits.
    pub fn progress(&self) {
        if self.is_live() {
            return;
        }
        let lines: Vec<String> = self
            .running
            .iter()
            .map(|running| {
                let mut line = self.name(running.task);
                if running.again {
                    line += ", retry";
                }
                if self.tasks()[running.task].has_many() {
                    let log = Log::parse(&String::from_utf8_lossy(&running.out));
                    line += &format!(", {}", log.progress());
                }
                format!("{line}, {} s", running.since.elapsed().as_secs())
            })
            .collect();
        ui::note(format_args!(
            "{} of {} done; running {}",
            self.done.len(),
            self.tasks().len(),
            lines.join("; ")
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use anyhow::anyhow;

    use super::super::outcome::Outcome;
    use super::super::places::Place;
    use super::super::task::testing::task;
    use super::*;

    /// Its log is shown, and must not look like verdicts to whoever reads the output of these tests.
    fn attempt(output: &str, status: Result<i32>) -> Attempt {
        let log = format!("status {status:?}").into_bytes();
        Attempt {
            outcome: Outcome::of(output, status, Duration::ZERO),
            log,
        }
    }

    #[test]
    fn a_test_that_holds_in_its_second_run_is_unsteady_and_counts_once() {
        let first = attempt(
            "running 2 tests\ntest a ... ok\ntest b ... FAILED\n",
            Ok(101),
        );
        let second = attempt("running 1 test\ntest b ... ok\n", Ok(0));
        let ended = Ended::Twice(first.clone(), second);
        assert!(ended.is_unsteady());
        assert_eq!((ended.counts().passed, ended.counts().failed), (2, 0));
        assert!(!Ended::Twice(first.clone(), first).is_unsteady());
        // All of them ran again.
        let died = attempt("running 2 tests\ntest a ... ok\n", Err(anyhow!("it died")));
        let whole = attempt("running 2 tests\ntest a ... ok\ntest b ... ok\n", Ok(0));
        assert_eq!(Ended::Twice(died, whole).counts().passed, 2);
    }

    #[test]
    fn the_logs_of_both_runs_are_kept() {
        let name = format!("overlay-logs-{}", std::process::id());
        let logs = std::env::temp_dir().join(name);
        let tasks = ["a", "b"].map(|name| task(name, Place::Here)).to_vec();
        let mut board = Board::new(Arc::new(Queue::new(tasks)), logs.clone());
        let (bad, good) = (
            "running 1 test\ntest a ... FAILED\n",
            "running 1 test\ntest a ... ok\n",
        );
        board.take(1, Event::Begun);
        board.take(0, Event::Begun);
        board.take(0, Event::Again(attempt(bad, Ok(101))));
        let ended = Ended::Twice(attempt(bad, Ok(101)), attempt(good, Ok(0)));
        board.take(0, Event::Ended(ended));
        assert!(!board.has_failed());
        let kept = board.done()[0].logs.iter().map(fs::read_to_string);
        let kept: Vec<String> = kept.map(|text| text.expect("a log")).collect();
        assert_eq!(kept, ["status Ok(101)", "status Ok(0)"]);
        board.take(1, Event::Ended(Ended::Once(attempt(bad, Ok(101)))));
        assert!(board.has_failed());
        fs::remove_dir_all(&logs).expect("a directory to remove");
    }
}
