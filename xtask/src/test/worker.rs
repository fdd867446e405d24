//! A thread that runs one task at a time, on the host or in a guest that it keeps for the next task.

use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::arguments::Arguments;
use super::context::RunContext;
use super::cpu_time::CpuMeter;
use super::environments::{TestEnvironment, counts_instructions, guest_cpus};
use super::host;
use super::outcome::TestOutcome;
use super::task::Task;
use crate::vm::{Flavour, Guest, Job, Kernel, Options, Stream};

/// A guest that gets no task for this long is stopped, which frees its memory.
const UNUSED_GUEST_TIMEOUT: Duration = Duration::from_secs(90);

/// Guest memory for `--long` runs. These tests keep all captured packets in memory until they
/// finish.
const LONG_RUN_MEMORY_MIB: u32 = 6144;

/// Tasks can reuse each other's guests if all of these properties match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestKind {
    flavour: Flavour,
    kernel: Kernel,
    icount: bool,
    cpus: u32,
}

impl GuestKind {
    /// Returns `None` if `task` runs on the host.
    pub fn of(task: &Task) -> Option<Self> {
        let TestEnvironment::Guest(flavour, kernel) = task.env else {
            return None;
        };
        let name = &task.binary.name;
        Some(Self {
            flavour,
            kernel,
            icount: counts_instructions(name),
            cpus: guest_cpus(name),
        })
    }

    pub fn is_user_mode(self) -> bool {
        self.flavour == Flavour::UserMode
    }

    fn options(self, arguments: &Arguments) -> Options {
        let defaults = match self.flavour {
            Flavour::Debian => Options::new(self.kernel),
            Flavour::UserMode => Options::user_mode(self.kernel),
        };
        Options {
            icount: self.icount,
            icount_if_emulated: arguments.is_basic(),
            cpus: self.cpus,
            memory: if arguments.long {
                LONG_RUN_MEMORY_MIB
            } else {
                defaults.memory
            },
            ..defaults
        }
    }
}

pub enum WorkerEvent {
    Output(Stream, Vec<u8>),
    Finished(Attempt),
}

/// Starts the worker `id`, and returns the channel for its tasks. All tasks of a worker must have
/// the same [`GuestKind`].
pub fn spawn(
    id: usize,
    run: &Arc<RunContext>,
    meter: &Arc<CpuMeter>,
    events: &Sender<(usize, WorkerEvent)>,
) -> Sender<Task> {
    let mut worker = Worker {
        id,
        run: Arc::clone(run),
        meter: Arc::clone(meter),
        events: events.clone(),
        guest: None,
    };
    let (sender, tasks) = mpsc::channel();
    thread::spawn(move || {
        loop {
            match tasks.recv_timeout(UNUSED_GUEST_TIMEOUT) {
                Ok(task) => worker.run_task(&task),
                Err(RecvTimeoutError::Timeout) => worker.guest = None,
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    });
    sender
}

struct Worker {
    id: usize,
    run: Arc<RunContext>,
    meter: Arc<CpuMeter>,
    /// Send errors are ignored, because the pool stops receiving after a failure.
    events: Sender<(usize, WorkerEvent)>,
    guest: Option<Guest>,
}

impl Worker {
    fn run_task(&mut self, task: &Task) {
        let (id, started) = (self.id, Instant::now());
        let (events, mut out, mut log) = (self.events.clone(), Vec::new(), Vec::new());
        let mut output = |stream, bytes: &[u8]| {
            if stream == Stream::Out {
                out.extend_from_slice(bytes);
            }
            log.extend_from_slice(bytes);
            let _ignored = events.send((id, WorkerEvent::Output(stream, bytes.to_vec())));
        };
        let status = match GuestKind::of(task) {
            None => host::run(
                &mut host_command(&self.run, task),
                &self.meter,
                id,
                &mut output,
            ),
            Some(kind) => self.run_in_guest(task, kind, &mut output),
        };
        let outcome =
            TestOutcome::from_output(&String::from_utf8_lossy(&out), status, started.elapsed());
        if !outcome.is_success() {
            // The failed test may have left state behind.
            self.guest = None;
        }
        let attempt = Attempt {
            outcome,
            log,
            cpu_time: self.meter.take(id),
        };
        let _ignored = events.send((id, WorkerEvent::Finished(attempt)));
    }

    fn run_in_guest(
        &mut self,
        task: &Task,
        kind: GuestKind,
        output: &mut dyn FnMut(Stream, &[u8]),
    ) -> Result<i32> {
        // Retries and measurements get a fresh guest.
        let mut guest = match self.guest.take().filter(|_| !task.is_exclusive) {
            Some(guest) => guest,
            None => {
                let mut guest =
                    Guest::boot(&self.run.workspace, &kind.options(&self.run.arguments))?;
                self.meter.watch(self.id, guest.host_pids());
                if kind.is_user_mode() {
                    let cli = self.run.overlay_binary();
                    let [agent, plugin] = ["overlay-agent", "ovl"].map(|it| cli.with_file_name(it));
                    guest.keep_cached(&[cli, agent, plugin, task.binary.path.clone()])?;
                }
                guest
            }
        };
        let status = guest.run(&guest_job(&self.run, task), output)?;
        self.meter.sample();
        self.guest = Some(guest);
        Ok(status)
    }
}

/// The outcome and the combined stdout and stderr of one run of a task.
#[derive(Debug, Clone)]
pub struct Attempt {
    pub outcome: TestOutcome,
    pub log: Vec<u8>,
    /// The CPU time of the test process with its descendants, or of its guest.
    pub cpu_time: Duration,
}

fn host_command(run: &RunContext, task: &Task) -> Command {
    let mut command = host::command_with_timeout(run.arguments.timeout);
    command
        .arg(&task.binary.path)
        .args(task.arguments())
        .current_dir(&task.binary.directory)
        .envs(run.environment(task));
    command
}

fn guest_job(run: &RunContext, task: &Task) -> Job {
    let program = task.binary.path.to_string_lossy().into_owned();
    let argv = std::iter::once(program).chain(task.arguments());
    let job = run
        .environment(task)
        .into_iter()
        .fold(Job::new(argv), |job, (name, value)| job.env(name, value));
    // The job has no idle timeout, because libtest prints nothing until a test ends.
    job.directory(&task.binary.directory)
        .timeout(Duration::from_secs(run.arguments.timeout))
}
