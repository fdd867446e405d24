//! Runs tests concurrently on a pool of worker threads. There are more workers than CPUs, because
//! most tests mainly wait for timers, responses or processes.

use std::mem;
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::environments::{TestEnvironment, counts_instructions, guest_cpus};
use super::outcome::TestOutcome;
use super::queue::TaskQueue;
use super::reporter::{Reporter, TaskEvent, TaskResult};
use super::task::Task;
use super::{RunContext, host, retry};
use crate::vm::{Flavour, Guest, Job, Options, Stream};

/// A progress message is printed after this long without any test event.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);

/// A guest that produces no output for this long is killed. No single test takes this long.
const GUEST_IDLE_TIMEOUT: Duration = Duration::from_secs(900);

/// Guest memory for `--long` runs. These tests keep all captured packets in memory until they
/// finish.
const LONG_RUN_MEMORY_MIB: u32 = 6144;

/// Runs the tasks. Unless `--no-fail-fast` is set, returns as soon as a task has failed and will
/// not be retried.
///
/// After an early return, the remaining workers and their child processes are terminated when xtask
/// exits.
pub fn run(run: &Arc<RunContext>, tasks: Vec<Task>) -> Reporter {
    let cpu_count = thread::available_parallelism().map_or(1, usize::from);
    let emulated = tasks.iter().filter(|task| task.is_emulated()).count();
    let emulators = emulated.min(cpu_count.div_ceil(2));
    let others = (tasks.len() - emulated).min(2 * cpu_count);
    let queue = Arc::new(TaskQueue::new(tasks));
    let retries = Arc::default();
    let (sender, events) = mpsc::channel();
    for prefers_qemu in [vec![true; emulators], vec![false; others]].concat() {
        let worker = Worker {
            run: Arc::clone(run),
            queue: Arc::clone(&queue),
            retries: Arc::clone(&retries),
            events: sender.clone(),
            guest: None,
        };
        thread::spawn(move || worker.work(prefers_qemu));
    }
    drop(sender);
    report_events(run, Reporter::new(queue, run.log_dir()), &events)
}

fn report_events(
    run: &RunContext,
    mut reporter: Reporter,
    events: &Receiver<(usize, TaskEvent)>,
) -> Reporter {
    loop {
        match events.recv_timeout(PROGRESS_INTERVAL) {
            Ok((task, event)) => reporter.handle_event(task, event),
            Err(RecvTimeoutError::Timeout) => reporter.print_progress(),
            Err(RecvTimeoutError::Disconnected) => return reporter,
        }
        if !run.no_fail_fast && reporter.has_failed() {
            return reporter;
        }
    }
}

/// A failed task that waits for its retry.
struct PendingRetry {
    index: usize,
    first: Attempt,
    retry: Task,
}

struct Worker {
    run: Arc<RunContext>,
    queue: Arc<TaskQueue>,
    retries: Arc<Mutex<Vec<PendingRetry>>>,
    events: Sender<(usize, TaskEvent)>,
    /// The previous task's guest, with its environment, instruction-counting flag and CPU count.
    /// The next task reuses the guest if all three match.
    guest: Option<(TestEnvironment, (bool, u32), Guest)>,
}

impl Worker {
    /// Runs tasks until the queue is empty. If `prefers_qemu` is set, tasks that run in QEMU are
    /// taken first.
    fn work(mut self, prefers_qemu: bool) {
        let queue = Arc::clone(&self.queue);
        let last = |worker: &Self| worker.guest.as_ref().map(|(env, ..)| *env);
        while let Some(index) = queue.next_task(prefers_qemu, last(&self)) {
            let task = &queue.tasks()[index];
            self.emit(index, TaskEvent::Started);
            let first = self.run_attempt(index, task);
            match retry::task_to_retry(task, &first.outcome) {
                None => self.emit(index, TaskEvent::Finished(TaskResult::Single(first))),
                Some(retry) => {
                    self.emit(index, TaskEvent::Retrying(first.clone()));
                    let mut retries = self.retries.lock().unwrap_or_else(PoisonError::into_inner);
                    retries.push(PendingRetry {
                        index,
                        first,
                        retry,
                    });
                }
            }
            self.run_due_retries(&queue);
            queue.finish_task();
        }
    }

    /// If the pending retries are due, pauses the other workers and runs the retries sequentially.
    fn run_due_retries(&mut self, queue: &TaskQueue) {
        let mut retries = self.retries.lock().unwrap_or_else(PoisonError::into_inner);
        if !retry::are_due(retries.len(), queue.unstarted()) {
            return;
        }
        let due = mem::take(&mut *retries);
        drop(retries);
        queue.run_exclusive(|| {
            for PendingRetry {
                index,
                first,
                retry,
            } in due
            {
                self.emit(index, TaskEvent::RetryStarted);
                // A retry gets a fresh guest.
                self.guest = None;
                let second = self.run_attempt(index, &retry);
                self.emit(
                    index,
                    TaskEvent::Finished(TaskResult::Retried(first, second)),
                );
            }
        });
    }

    /// Sends an event to the reporter. Errors are ignored, because the reporter stops receiving
    /// after a failure.
    fn emit(&self, task: usize, event: TaskEvent) {
        let _ignored = self.events.send((task, event));
    }

    fn run_attempt(&mut self, index: usize, task: &Task) -> Attempt {
        let started = Instant::now();
        let (events, mut out, mut log) = (self.events.clone(), Vec::new(), Vec::new());
        let mut output = |stream, bytes: &[u8]| {
            if stream == Stream::Out {
                out.extend_from_slice(bytes);
            }
            log.extend_from_slice(bytes);
            let _ignored = events.send((index, TaskEvent::Output(stream, bytes.to_vec())));
        };
        let status = match task.env {
            TestEnvironment::Host => host::run(&mut host_command(&self.run, task), &mut output),
            TestEnvironment::Guest(flavour, kernel) => {
                let defaults = match flavour {
                    Flavour::Debian => Options::new(kernel),
                    Flavour::UserMode => Options::user_mode(kernel),
                };
                self.run_in_guest(task, defaults, &mut output)
            }
        };
        let outcome =
            TestOutcome::from_output(&String::from_utf8_lossy(&out), status, started.elapsed());
        if !outcome.is_success() {
            // The failed test may have left state behind.
            self.guest = None;
        }
        Attempt { outcome, log }
    }

    fn run_in_guest(
        &mut self,
        task: &Task,
        defaults: Options,
        output: &mut dyn FnMut(Stream, &[u8]),
    ) -> Result<i32> {
        let required @ (icount, cpus) = (
            counts_instructions(&task.binary.name),
            guest_cpus(&task.binary.name),
        );
        let fits = |(env, has, _): &(TestEnvironment, (bool, u32), Guest)| {
            (*env, *has) == (task.env, required)
        };
        let mut guest = match self.guest.take().filter(fits) {
            Some((_, _, guest)) => guest,
            None => {
                let options = Options {
                    icount,
                    cpus,
                    memory: if self.run.long {
                        LONG_RUN_MEMORY_MIB
                    } else {
                        defaults.memory
                    },
                    ..defaults
                };
                Guest::boot(&self.run.workspace, &options)?
            }
        };
        let status = guest.run(&guest_job(&self.run, task), output)?;
        self.guest = Some((task.env, required, guest));
        Ok(status)
    }
}

/// The outcome and the combined stdout and stderr of one run of a task.
#[derive(Debug, Clone)]
pub struct Attempt {
    pub outcome: TestOutcome,
    pub log: Vec<u8>,
}

fn host_command(run: &RunContext, task: &Task) -> Command {
    let mut command = host::command_with_timeout(run.timeout.as_secs());
    command
        .arg(&task.binary.path)
        .args(task.arguments(run.long))
        .current_dir(&task.binary.directory)
        .envs(run.environment(task));
    command
}

fn guest_job(run: &RunContext, task: &Task) -> Job {
    let program = task.binary.path.to_string_lossy().into_owned();
    let argv = std::iter::once(program).chain(task.arguments(run.long));
    let job = run
        .environment(task)
        .into_iter()
        .fold(Job::new(argv), |job, (name, value)| job.env(name, value));
    job.directory(&task.binary.directory)
        .timeout(run.timeout)
        .idle_timeout(if run.long {
            run.timeout
        } else {
            GUEST_IDLE_TIMEOUT
        })
}
