//! Tests side by side. Most of them wait most of the time: for timers, for an answer, for a process to end.

use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::board::{Board, Ended, Event};
use super::outcome::Outcome;
use super::places::{Place, counts, cpus};
use super::queue::Queue;
use super::task::Task;
use super::{Run, here, second_look};
use crate::vm::{Flavour, Guest, Job, Options, Stream};

/// How long nothing may be printed while tests run.
const SILENCE: Duration = Duration::from_secs(20);

/// How long a guest may print nothing: no single test takes as long.
const QUIET: Duration = Duration::from_secs(900);

/// Memory of a guest that runs tests at their full length, MiB: what passes the wire is kept to the end.
const ROOMY: u32 = 6144;

/// Runs all tasks, until one fails for good, unless the rest is wanted too.
///
/// Workers that still run then end with this process, and all that they have started with them.
pub fn run(run: &Arc<Run>, tasks: Vec<Task>) -> Board {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let emulated = tasks.iter().filter(|task| task.is_emulated()).count();
    let emulators = emulated.min(processors.div_ceil(2));
    let others = (tasks.len() - emulated).min(2 * processors);
    let queue = Arc::new(Queue::new(tasks));
    let (sender, events) = mpsc::channel();
    for emulates in [vec![true; emulators], vec![false; others]].concat() {
        let worker = Worker {
            run: Arc::clone(run),
            queue: Arc::clone(&queue),
            events: sender.clone(),
            guest: None,
        };
        thread::spawn(move || worker.work(emulates));
    }
    drop(sender);
    watch(run, Board::new(queue, run.logs()), &events)
}

fn watch(run: &Run, mut board: Board, events: &Receiver<(usize, Event)>) -> Board {
    loop {
        match events.recv_timeout(SILENCE) {
            Ok((task, event)) => board.take(task, event),
            Err(RecvTimeoutError::Timeout) => board.progress(),
            Err(RecvTimeoutError::Disconnected) => return board,
        }
        if !run.no_fail_fast && board.has_failed() {
            return board;
        }
    }
}

struct Worker {
    run: Arc<Run>,
    queue: Arc<Queue>,
    events: Sender<(usize, Event)>,
    /// The guest of the last task, for the next one of its place, its kind of time and its processors.
    guest: Option<(Place, (bool, u32), Guest)>,
}

impl Worker {
    /// Runs tasks until none is left.
    fn work(mut self, emulates: bool) {
        let queue = Arc::clone(&self.queue);
        let last = |worker: &Self| worker.guest.as_ref().map(|(place, ..)| *place);
        while let Some(index) = queue.next(emulates, last(&self)) {
            let task = &queue.tasks()[index];
            self.tell(index, Event::Begun);
            let first = self.attempt(index, task);
            let ended = match second_look::of(task, &first.outcome) {
                None => Ended::Once(first),
                Some(again) => {
                    self.tell(index, Event::Again(first.clone()));
                    // A test may have left something in it.
                    self.guest = None;
                    let second = queue.alone(|| self.attempt(index, &again));
                    Ended::Twice(first, second)
                }
            };
            if !ended.last().outcome.is_good() {
                self.guest = None;
            }
            self.tell(index, Event::Ended(ended));
            queue.done();
        }
    }

    /// Nobody may listen any more.
    fn tell(&self, task: usize, event: Event) {
        let _ignored = self.events.send((task, event));
    }

    fn attempt(&mut self, index: usize, task: &Task) -> Attempt {
        let began = Instant::now();
        let (events, mut out, mut log) = (self.events.clone(), Vec::new(), Vec::new());
        let mut output = |stream, bytes: &[u8]| {
            if stream == Stream::Out {
                out.extend_from_slice(bytes);
            }
            log.extend_from_slice(bytes);
            let _ignored = events.send((index, Event::Output(stream, bytes.to_vec())));
        };
        let status = match task.place {
            Place::Here => here::run(&mut command(&self.run, task), &mut output),
            Place::Guest(flavour, kernel) => {
                let usual = match flavour {
                    Flavour::Debian => Options::new(kernel),
                    Flavour::UserMode => Options::user_mode(kernel),
                };
                self.in_guest(task, usual, &mut output)
            }
        };
        let outcome = Outcome::of(&String::from_utf8_lossy(&out), status, began.elapsed());
        Attempt { outcome, log }
    }

    fn in_guest(
        &mut self,
        task: &Task,
        usual: Options,
        output: &mut dyn FnMut(Stream, &[u8]),
    ) -> Result<i32> {
        let wanted @ (icount, cpus) = (counts(&task.binary.name), cpus(&task.binary.name));
        let fits =
            |(place, has, _): &(Place, (bool, u32), Guest)| (*place, *has) == (task.place, wanted);
        let mut guest = match self.guest.take().filter(fits) {
            Some((_, _, guest)) => guest,
            None => {
                let options = Options {
                    icount,
                    cpus,
                    memory: if self.run.long { ROOMY } else { usual.memory },
                    ..usual
                };
                Guest::boot(&self.run.workspace, &options)?
            }
        };
        let status = guest.run(&job(&self.run, task), output)?;
        self.guest = Some((task.place, wanted, guest));
        Ok(status)
    }
}

/// How a run of a task went, and all that it printed.
#[derive(Debug, Clone)]
pub struct Attempt {
    pub outcome: Outcome,
    pub log: Vec<u8>,
}

fn command(run: &Run, task: &Task) -> Command {
    let mut command = here::bounded(run.timeout.as_secs());
    command
        .arg(&task.binary.path)
        .args(task.arguments(run.long))
        .current_dir(&task.binary.directory)
        .envs(run.environment(task));
    command
}

fn job(run: &Run, task: &Task) -> Job {
    let program = task.binary.path.to_string_lossy().into_owned();
    let words = std::iter::once(program).chain(task.arguments(run.long));
    let job = run
        .environment(task)
        .into_iter()
        .fold(Job::new(words), |job, (name, value)| job.env(name, value));
    job.directory(&task.binary.directory)
        .timeout(run.timeout)
        .silence(if run.long { run.timeout } else { QUIET })
}
