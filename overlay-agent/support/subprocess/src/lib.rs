//! Runs a child process with a timeout and bounded output.
//!
//! The agent and the CNI plugin run every external program through [`run`]. This crate has no
//! dependencies, so that the plugin stays small.
#![forbid(unsafe_code)]

use std::{
    fmt,
    io::{self, Read, Write as _},
    os::unix::process::ExitStatusExt as _,
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

/// Number of bytes of standard error that are kept. The rest is discarded.
const MAX_STDERR_BYTES: u64 = 16 << 10;
/// Bounds of the interval at which the child's exit is polled after it has closed its output.
const MIN_POLL_INTERVAL: Duration = Duration::from_micros(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The limits beyond which a child process is killed.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub timeout: Duration,
    pub stdout_bytes: u64,
}

/// The result of a child process that exited by itself.
#[derive(Debug)]
pub struct Output {
    /// The exit status. It never stands for a signal.
    pub status: ExitStatus,
    pub stdout: Vec<u8>,
    /// The start of standard error, without surrounding white space.
    pub stderr: String,
}

impl Output {
    /// Describes why the program failed. The text is never empty, even if the program was silent.
    pub fn failure_reason(&self) -> String {
        match self.stderr.is_empty() {
            true => self.status.to_string(),
            false => self.stderr.clone(),
        }
    }
}

/// The reason why a child process has no [`Output`]. The message is a predicate that follows the
/// program's name.
#[derive(Debug)]
pub enum RunError {
    NotInstalled,
    /// A signal ended the process.
    Crashed(ExitStatus),
    TimedOut(Duration),
    /// The process wrote more than this number of bytes to standard output.
    OutputTooLarge(u64),
    Io(io::Error),
}

impl fmt::Display for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotInstalled => f.write_str("is not installed"),
            Self::Crashed(status) => write!(f, "crashed with {status}"),
            Self::TimedOut(timeout) => {
                write!(f, "did not finish within {timeout:?} and was killed")
            }
            Self::OutputTooLarge(limit) => {
                write!(f, "printed more than {limit} bytes and was killed")
            }
            Self::Io(error) => write!(f, "could not be run: {error}"),
        }
    }
}

impl std::error::Error for RunError {}

impl From<io::Error> for RunError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Runs `command` in the calling thread's network namespace, with `input` on its standard input.
/// Blocks until the process has exited and its output is closed, but no longer than the timeout.
pub fn run(command: &mut Command, input: &[u8], limits: Limits) -> Result<Output, RunError> {
    let spawned = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = spawned.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => RunError::NotInstalled,
        _ => RunError::Io(error),
    })?;
    communicate(&mut child, input, limits).map_err(|error| {
        let error = match (error, child.try_wait()) {
            // A descendant can keep the output open after a crash, which must not hide the crash.
            (RunError::TimedOut(_), Ok(Some(status))) if status.signal().is_some() => {
                RunError::Crashed(status)
            }
            (error, _) => error,
        };
        // Killing fails only if the process has already exited.
        let _ignored = child.kill();
        // A process in uninterruptible sleep outlives SIGKILL, so the caller must not wait for it.
        let _ignored = in_thread(move || child.wait());
        error
    })
}

fn communicate(child: &mut Child, input: &[u8], limits: Limits) -> Result<Output, RunError> {
    let deadline = Instant::now() + limits.timeout;
    let time_left = || deadline.saturating_duration_since(Instant::now());
    let timed_out = || RunError::TimedOut(limits.timeout);
    let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let (Some(mut stdin), Some(stdout), Some(mut stderr)) = pipes else {
        unreachable!("all three streams are pipes");
    };
    let input = input.to_vec();
    // A write error means that the program does not read its input, and its exit status reports
    // whether that is a failure.
    in_thread(move || stdin.write_all(&input))?;
    let stdout = in_thread(move || read_at_most(stdout, limits.stdout_bytes.saturating_add(1)))?;
    let stderr = in_thread(move || {
        let start = read_at_most(&mut stderr, MAX_STDERR_BYTES)?;
        io::copy(&mut stderr, &mut io::sink()).map(|_| start)
    })?;
    let stdout = stdout
        .recv_timeout(time_left())
        .map_err(|_| timed_out())??;
    if stdout.len() as u64 > limits.stdout_bytes {
        return Err(RunError::OutputTooLarge(limits.stdout_bytes));
    }
    let stderr = stderr
        .recv_timeout(time_left())
        .map_err(|_| timed_out())??;
    let mut interval = MIN_POLL_INTERVAL;
    let status = loop {
        match child.try_wait()? {
            Some(status) => break status,
            None if time_left().is_zero() => return Err(timed_out()),
            None => thread::sleep(interval),
        }
        interval = MAX_POLL_INTERVAL.min(interval * 2);
    };
    if status.signal().is_some() {
        return Err(RunError::Crashed(status));
    }
    Ok(Output {
        status,
        stdout,
        stderr: String::from_utf8_lossy(&stderr).trim().to_owned(),
    })
}

fn read_at_most(stream: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Runs `work` on a detached thread, so that the caller can stop waiting for the result.
fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<Receiver<T>> {
    let (sender, receiver) = mpsc::channel();
    thread::Builder::new().name("child".into()).spawn(move || {
        // Sending fails only if the caller has stopped waiting.
        let _ignored = sender.send(work());
    })?;
    Ok(receiver)
}
