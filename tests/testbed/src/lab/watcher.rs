//! Runs a long-lived `overlay` subcommand, such as `watch`, in the background, and records its
//! output lines with timestamps.

use std::{
    io::{BufRead as _, BufReader, Read},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::command::display;

/// Time limit for the initial apply and for the exit. An emulated host that shares its CPU can take
/// minutes.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(240);

type Lines = Arc<Mutex<Vec<(Instant, String)>>>;

/// A command that runs in the background. It is killed when dropped.
#[derive(Debug)]
pub struct Watcher {
    child: Child,
    lines: Lines,
}

impl Watcher {
    /// Starts `command`, and waits until it prints a line that contains `ready`.
    pub fn start(command: &mut Command, ready: &str) -> Result<Self> {
        let started = Instant::now();
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("start `{}`", display(command)))?;
        let lines = Lines::default();
        if let Some(from) = child.stdout.take() {
            spawn_reader(from, &lines);
        }
        if let Some(from) = child.stderr.take() {
            spawn_reader(from, &lines);
        }
        let watcher = Self { child, lines };
        watcher.wait_for_line(started, &[ready], PROCESS_TIMEOUT)?;
        Ok(watcher)
    }

    /// Waits for a line printed after `since` that contains all of `parts`. Returns the time from
    /// `since` to that line.
    pub fn wait_for_line(
        &self,
        since: Instant,
        parts: &[&str],
        timeout: Duration,
    ) -> Result<Duration> {
        loop {
            let found = self
                .lines()
                .iter()
                .find(|(at, line)| *at >= since && parts.iter().all(|part| line.contains(part)))
                .map(|(at, _)| *at - since);
            match found {
                Some(time) => return Ok(time),
                None if since.elapsed() > timeout => {
                    bail!(
                        "did not print {parts:?}, got:\n{}",
                        self.output_since(since)
                    )
                }
                None => thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    /// Returns the lines that the command has printed after `since`.
    pub fn output_since(&self, since: Instant) -> String {
        let lines = self.lines();
        let since = lines.iter().filter(|(at, _)| *at >= since);
        since.map(|(_, line)| format!("{line}\n")).collect()
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).context("signal the watch")
    }

    /// Stops the command with SIGTERM, and fails unless it exits successfully.
    pub fn stop(mut self) -> Result<()> {
        self.signal(Signal::TERM)?;
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().context("wait for the watch")? {
                ensure!(status.success(), "the watch exited with {status}");
                return Ok(());
            }
            ensure!(
                started.elapsed() < PROCESS_TIMEOUT,
                "the watch did not exit"
            );
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn lines(&self) -> std::sync::MutexGuard<'_, Vec<(Instant, String)>> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _gone = crate::lab::kill::kill(&mut self.child);
        }
    }
}

fn spawn_reader(from: impl Read + Send + 'static, lines: &Lines) {
    let lines = Arc::clone(lines);
    thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
            lines.push((Instant::now(), line));
        }
    });
}
