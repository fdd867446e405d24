//! Runs test binaries on the host, as child processes.

use std::io::{Read, Result as IoResult};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use super::cpu_time::CpuMeter;
use crate::command;
use crate::vm::Stream;

const EXIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time to read output after a command has exited. A leftover process can keep the pipes
/// open forever.
const OUTPUT_GRACE: Duration = Duration::from_secs(5);

/// Runs a command and streams its stdout and stderr to `output`. Returns the exit status, or 128
/// plus the signal number if a signal killed the command. The CPU time is charged to `worker`.
/// Descendants that outlive the command are killed.
pub fn run(
    command: &mut Command,
    meter: &CpuMeter,
    worker: usize,
    output: &mut dyn FnMut(Stream, &[u8]),
) -> Result<i32> {
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("failed to start `{}`", command::display(command)))?;
    meter.watch(worker, vec![child.id()]);
    let (sender, chunks) = mpsc::channel();
    if let Some(stdout) = child.stdout.take() {
        forward(Stream::Out, stdout, sender.clone());
    }
    if let Some(stderr) = child.stderr.take() {
        forward(Stream::Err, stderr, sender);
    }
    let mut deadline = None;
    while deadline.is_none_or(|it| Instant::now() < it) {
        match chunks.recv_timeout(EXIT_POLL_INTERVAL) {
            Ok((stream, bytes)) => output(stream, &bytes),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        if deadline.is_none() && has_exited(&child, WaitIdOptions::NOHANG) {
            deadline = Some(Instant::now() + OUTPUT_GRACE);
        }
    }
    if has_exited(&child, WaitIdOptions::empty()) {
        meter.sample();
        let leftovers = meter.processes(worker).into_iter();
        for pid in leftovers.filter_map(|it| Pid::from_raw(it.cast_signed())) {
            let _already_gone = kill_process(pid, Signal::KILL);
        }
    }
    let status = child
        .wait()
        .with_context(|| format!("failed to wait for `{}`", command::display(command)))?;
    Ok(status
        .code()
        .unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
}

/// Does not reap `child`, because its CPU times would disappear from `/proc`.
fn has_exited(child: &Child, options: WaitIdOptions) -> bool {
    let options = options | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    matches!(
        waitid(WaitId::Pid(Pid::from_child(child)), options),
        Ok(Some(_))
    )
}

fn forward(
    stream: Stream,
    mut from: impl Read + Send + 'static,
    to: mpsc::Sender<(Stream, Vec<u8>)>,
) {
    thread::spawn(move || -> IoResult<()> {
        let mut buffer = vec![0; 65536];
        loop {
            match from.read(&mut buffer)? {
                0 => return Ok(()),
                length if to.send((stream, buffer[..length].to_vec())).is_err() => return Ok(()),
                _ => {}
            }
        }
    });
}

/// Returns a wrapper command, to which the caller appends a program and its arguments. The wrapper
/// terminates the program and its children after `seconds`, or when xtask exits. The new session
/// lets the [`CpuMeter`] recognize daemons.
pub fn command_with_timeout(seconds: u64) -> Command {
    let mut command = Command::new("setpriv");
    command
        .args([
            "--pdeathsig",
            "TERM",
            "setsid",
            "timeout",
            "--kill-after=10",
        ])
        .arg(seconds.to_string());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftover_process_is_killed_and_does_not_block_the_run() {
        let (started, mut pid) = (Instant::now(), String::new());
        let mut command = command_with_timeout(600);
        command.args(["sh", "-c", "sleep 120 & echo $!; exit 3"]);
        let status = run(&mut command, &CpuMeter::default(), 0, &mut |_, bytes| {
            pid.push_str(&String::from_utf8_lossy(bytes));
        });
        assert_eq!(status.unwrap(), 3);
        while std::fs::read_link(format!("/proc/{}/exe", pid.trim())).is_ok() {
            thread::sleep(Duration::from_millis(20));
        }
        assert!(started.elapsed() < Duration::from_secs(100));
    }
}
