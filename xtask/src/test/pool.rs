//! Hands tasks to worker threads as [`admission`] allows, and schedules the retries.

use std::fs;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use super::admission::{self, Demand, Machine};
use super::affinity;
use super::context::RunContext;
use super::costs::Costs;
use super::cpu_time::CpuMeter;
use super::journal::Journal;
use super::reporter::{Reporter, TaskEvent, TaskResult};
use super::retry;
use super::task::Task;
use super::worker::{self, Attempt, GuestKind, WorkerEvent};

/// A progress message is printed after this long without any test event.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);
const CPU_TIME_INTERVAL: Duration = Duration::from_secs(1);

/// An attempt that has not finished.
struct Assignment {
    /// The task's index in the [`Reporter`].
    index: usize,
    task: Task,
    demand: Demand,
    /// The failed first attempt, if this is a retry.
    first: Option<Attempt>,
}

struct WorkerHandle {
    tasks: Sender<Task>,
    /// The kind of guest in which the worker runs its tasks.
    guest: Option<GuestKind>,
    running: Option<(Assignment, Instant)>,
}

struct Pool<'a> {
    run: &'a Arc<RunContext>,
    journal: &'a Journal,
    costs: &'a Costs,
    /// The [`Costs::cpu_ratio`] of each finished attempt that has one.
    cpu_ratios: Vec<f32>,
    reporter: Reporter,
    meter: Arc<CpuMeter>,
    events: Sender<(usize, WorkerEvent)>,
    machine: Machine,
    workers: Vec<WorkerHandle>,
    pending: Vec<Assignment>,
    /// The retries that are not due yet.
    retries: Vec<Assignment>,
}

/// Runs the tasks. Unless `--no-fail-fast` is set, returns as soon as a task has failed and will
/// not be retried.
///
/// After an early return, the remaining workers and their child processes are terminated when xtask
/// exits.
pub fn run(run: &Arc<RunContext>, tasks: Vec<Task>, costs: &Costs, journal: &Journal) -> Reporter {
    let assign = |(index, task): (usize, &Task)| Assignment {
        index,
        task: task.clone(),
        demand: Demand {
            cpus: costs.expected_cpus(task),
            is_exclusive: task.is_exclusive,
        },
        first: None,
    };
    let (sender, events) = mpsc::channel();
    let mut pool = Pool {
        run,
        journal,
        costs,
        cpu_ratios: Vec::new(),
        pending: tasks.iter().enumerate().map(assign).collect(),
        reporter: Reporter::new(tasks, run.log_dir()),
        meter: Arc::default(),
        events: sender,
        machine: Machine {
            cpus: thread::available_parallelism().map_or(1, usize::from),
            jobs: run.arguments.jobs.map(usize::from),
            available_mib: available_mib(),
            slowdown: 1.0,
        },
        workers: Vec::new(),
        retries: Vec::new(),
    };
    let [mut last_event, mut last_sample] = [Instant::now(); 2];
    while !pool.is_done() {
        while let Some(assignment) = pool.admit() {
            pool.start(assignment);
        }
        if let Ok((worker, event)) = events.recv_timeout(CPU_TIME_INTERVAL) {
            pool.handle_event(worker, event);
            last_event = Instant::now();
        }
        if restart_if_due(&mut last_sample, CPU_TIME_INTERVAL) {
            pool.meter.sample();
            pool.balance_guests();
            pool.machine.available_mib = available_mib();
        }
        if restart_if_due(&mut last_event, PROGRESS_INTERVAL) {
            pool.reporter.print_progress();
        }
    }
    pool.reporter
}

impl Pool<'_> {
    fn is_done(&self) -> bool {
        self.reporter.finished().len() == self.reporter.tasks().len()
            || (!self.run.arguments.no_fail_fast && self.reporter.has_failed())
            || matches!(self.run.dependencies.get(), Some(Err(_)))
    }

    fn balance_guests(&self) {
        let is_pinned = |id: &usize| {
            let worker = &self.workers[*id];
            worker.running.is_some() && worker.guest.is_some_and(GuestKind::is_user_mode)
        };
        affinity::balance(&self.meter, (0..self.workers.len()).filter(is_pinned));
    }

    fn admit(&mut self) -> Option<Assignment> {
        if retry::are_due(self.retries.len(), self.pending.len()) {
            self.pending.splice(..0, self.retries.drain(..));
        }
        let running = self.workers.iter().filter_map(|it| it.running.as_ref());
        let running = Vec::from_iter(running.map(|(it, since)| (it.demand, since.elapsed())));
        let is_prepared = matches!(self.run.dependencies.get(), Some(Ok(_)));
        let is_ready = |it: &Assignment| is_prepared || it.task.can_start_early();
        let mut ready = self
            .pending
            .iter()
            .enumerate()
            .filter(|(_, it)| is_ready(it));
        let demands = ready.clone().map(|(_, it)| it.demand);
        let (at, _) = ready.nth(admission::next(&self.machine, &running, demands)?)?;
        Some(self.pending.remove(at))
    }

    fn start(&mut self, assignment: Assignment) {
        let event = match assignment.first {
            Some(_) => TaskEvent::RetryStarted,
            None => TaskEvent::Started,
        };
        self.reporter.handle_event(assignment.index, event);
        let guest = GuestKind::of(&assignment.task);
        let fits = |it: &WorkerHandle| it.running.is_none() && it.guest == guest;
        let id = self.workers.iter().position(fits).unwrap_or_else(|| {
            let id = self.workers.len();
            let tasks = worker::spawn(id, self.run, &self.meter, &self.events);
            self.workers.push(WorkerHandle {
                tasks,
                guest,
                running: None,
            });
            id
        });
        let worker = &mut self.workers[id];
        let sent = worker.tasks.send(assignment.task.clone());
        sent.expect("a worker runs until its handle is dropped");
        worker.running = Some((assignment, Instant::now()));
    }

    fn handle_event(&mut self, worker: usize, event: WorkerEvent) {
        let running = &mut self.workers[worker].running;
        match event {
            WorkerEvent::Output(stream, bytes) => {
                if let Some((assignment, _)) = running {
                    let event = TaskEvent::Output(stream, bytes);
                    self.reporter.handle_event(assignment.index, event);
                }
            }
            WorkerEvent::Finished(attempt) => {
                if let Some((assignment, _)) = running.take() {
                    self.finish(assignment, attempt);
                }
            }
        }
    }

    fn finish(&mut self, assignment: Assignment, attempt: Attempt) {
        let Assignment {
            index,
            task,
            demand,
            first,
        } = assignment;
        self.journal.record(&task, &attempt.outcome);
        if let Some(ratio) = self.costs.cpu_ratio(&task, attempt.cpu_time) {
            self.cpu_ratios.push(ratio);
            self.machine.slowdown = admission::slowdown(&self.cpu_ratios);
        }
        let event = match (first, retry::task_to_retry(&task, &attempt.outcome)) {
            (Some(first), _) => TaskEvent::Finished(TaskResult::Retried(first, attempt)),
            (None, Some(task)) if !self.run.arguments.no_retry => {
                self.retries.push(Assignment {
                    index,
                    demand: Demand {
                        is_exclusive: task.is_exclusive,
                        ..demand
                    },
                    task,
                    first: Some(attempt.clone()),
                });
                TaskEvent::Retrying(attempt)
            }
            (None, _) => TaskEvent::Finished(TaskResult::Single(attempt)),
        };
        self.reporter.handle_event(index, event);
    }
}

/// Restarts `timer` if its elapsed time has reached `interval`, and returns whether it has.
fn restart_if_due(timer: &mut Instant, interval: Duration) -> bool {
    let is_due = timer.elapsed() >= interval;
    if is_due {
        *timer = Instant::now();
    }
    is_due
}

fn available_mib() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let mut words = text
        .split_whitespace()
        .skip_while(|it| *it != "MemAvailable:");
    words.nth(1).and_then(|kib| kib.parse().ok()).unwrap_or(0) / 1024
}
