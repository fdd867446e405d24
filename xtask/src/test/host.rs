//! Runs test binaries on the host, as child processes.

use std::io::{Read, Result as IoResult};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;

use anyhow::{Context as _, Result};

use super::cpu_time::CpuMeter;
use crate::command;
use crate::vm::Stream;

/// Runs a command and streams its stdout and stderr to `output`. Returns the exit status, or 128
/// plus the signal number if a signal killed the command. The CPU time is charged to `worker`.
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
    for (stream, bytes) in chunks {
        output(stream, &bytes);
    }
    // The totals of the process disappear from `/proc` once it has been waited for.
    meter.sample();
    let status = child
        .wait()
        .with_context(|| format!("failed to wait for `{}`", command::display(command)))?;
    Ok(status
        .code()
        .unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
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
