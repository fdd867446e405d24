//! Runs external commands with a time limit.

use std::{
    io::{Read, Write as _},
    os::unix::process::ExitStatusExt as _,
    process::{Child, Command, ExitStatus, Stdio},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

use super::{kill::kill, poll::wait_readable};

/// Time limit for commands that only read or change kernel state. It is generous to allow for
/// emulated machines.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a signal to a process that the test has started.
pub fn send_signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(pid.try_into()?).context("the process ID is 0")?;
    Ok(kill_process(pid, signal)?)
}

/// The exit status and captured output of a command.
#[derive(Debug, Clone)]
pub struct Output {
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

/// Runs a command to completion and returns its output, whatever its exit status. After `timeout`,
/// kills the command and fails.
pub fn run(command: &mut Command, timeout: Duration) -> Result<Output> {
    run_with_input(command, None, timeout)
}

/// Like [`run`], but fails unless the command succeeds. Returns its standard output.
pub fn capture(command: &mut Command, timeout: Duration) -> Result<String> {
    let output = run(command, timeout)?;
    stdout_if_success(command, output)
}

/// Like [`capture`], with [`DEFAULT_TIMEOUT`] and whitespace-separated arguments. No shell is
/// involved.
pub fn run_args(program: &str, arguments: &str) -> Result<String> {
    capture(
        Command::new(program).args(arguments.split_whitespace()),
        DEFAULT_TIMEOUT,
    )
}

/// Like [`capture`], with [`DEFAULT_TIMEOUT`] and `input` on standard input.
pub fn capture_with_input(command: &mut Command, input: &str) -> Result<String> {
    let output = run_with_input(command, Some(input), DEFAULT_TIMEOUT)?;
    stdout_if_success(command, output)
}

fn stdout_if_success(command: &Command, output: Output) -> Result<String> {
    if !output.status.success() {
        bail!(
            "`{}` exited with {}: {}{}",
            display(command),
            output.status,
            output.stderr.trim(),
            output.stdout.trim()
        );
    }
    Ok(output.stdout)
}

/// Like [`run`], with `input` on standard input.
pub fn run_with_input(
    command: &mut Command,
    input: Option<&str>,
    timeout: Duration,
) -> Result<Output> {
    let mut running = BackgroundProcess::start(command, input.is_some())?;
    if let (Some(text), Some(mut stdin)) = (input, running.child.stdin.take()) {
        stdin
            .write_all(text.as_bytes())
            .with_context(|| format!("write to `{}`", display(command)))?;
    }
    running.wait(timeout)
}

/// A child process whose output is captured in the background. It is killed when dropped.
#[derive(Debug)]
pub struct BackgroundProcess {
    child: Child,
    name: String,
    stdout: Option<JoinHandle<String>>,
    stderr: Option<JoinHandle<String>>,
}

impl BackgroundProcess {
    /// Starts a command with `/dev/null` as its standard input.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        Self::start(command, false)
    }

    fn start(command: &mut Command, input: bool) -> Result<Self> {
        let name = display(command);
        let mut child = command
            .stdin(if input { Stdio::piped() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("start `{name}`"))?;
        let stdout = child.stdout.take().map(spawn_reader);
        let stderr = child.stderr.take().map(spawn_reader);
        Ok(Self {
            child,
            name,
            stdout,
            stderr,
        })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn is_running(&mut self) -> Result<bool> {
        Ok(self
            .child
            .try_wait()
            .context("poll a child process")?
            .is_none())
    }

    /// Waits for the process to exit. After `timeout`, kills the process and fails.
    pub fn wait(mut self, timeout: Duration) -> Result<Output> {
        let started = Instant::now();
        let status = loop {
            match self.child.try_wait() {
                Ok(Some(status)) => break status,
                Ok(None) if started.elapsed() < timeout => {
                    let process = pidfd_open(Pid::from_child(&self.child), PidfdFlags::empty())?;
                    wait_readable(process, timeout.saturating_sub(started.elapsed()))?;
                }
                Ok(None) => {
                    let _gone = kill(&mut self.child);
                    let stderr = join_after_kill(self.stderr.take());
                    bail!(
                        "`{}` not done after {} s, killed: {}",
                        self.name,
                        timeout.as_secs(),
                        stderr.trim()
                    );
                }
                Err(error) => bail!("wait for `{}`: {error}", self.name),
            }
        };
        Ok(Output {
            status,
            stdout: join(self.stdout.take()),
            stderr: join(self.stderr.take()),
        })
    }

    /// Kills the process with SIGKILL and returns its output so far.
    pub fn kill(mut self) -> Output {
        let status = kill(&mut self.child).unwrap_or(ExitStatus::from_raw(9));
        Output {
            status,
            stdout: join(self.stdout.take()),
            stderr: join(self.stderr.take()),
        }
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _gone = kill(&mut self.child);
        }
    }
}

fn spawn_reader(mut from: impl Read + Send + 'static) -> JoinHandle<String> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        let _closed = from.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

fn join(thread: Option<JoinHandle<String>>) -> String {
    thread
        .and_then(|thread| thread.join().ok())
        .unwrap_or_default()
}

/// Like [`join`], but gives up if a child of the killed process keeps the pipe open.
fn join_after_kill(reader: Option<JoinHandle<String>>) -> String {
    for _ in 0..100 {
        if reader.as_ref().is_none_or(JoinHandle::is_finished) {
            return join(reader);
        }
        thread::sleep(Duration::from_millis(10));
    }
    "(a child process still has the output open)".to_owned()
}

/// Formats a command line for error messages.
pub fn display(command: &Command) -> String {
    std::iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| word.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_is_killed_on_timeout() {
        let started = Instant::now();
        let error = run(Command::new("sleep").arg("60"), Duration::from_millis(50)).unwrap_err();
        assert!(error.to_string().contains("sleep 60"), "{error}");
        assert!(started.elapsed() < Duration::from_secs(20));
    }

    #[test]
    fn timeout_does_not_wait_for_the_children_of_the_command() {
        let started = Instant::now();
        let mut shell = Command::new("sh");
        // The child ends when the reader's pipe closes, or after 30 s.
        shell.args(["-c", "(for _ in $(seq 30); do sleep 1; echo; done); true"]);
        run(&mut shell, Duration::from_millis(200)).unwrap_err();
        assert!(started.elapsed() < Duration::from_secs(20));
    }

    #[test]
    fn error_includes_command_line_and_stderr() {
        let error = run_args("cat", "/nonexistent").unwrap_err().to_string();
        assert!(error.contains("cat /nonexistent") && error.contains("No such file"));
    }
}
