//! Manages the host process that runs a guest: its startup, I/O channels, console output and
//! termination.

use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use command_fds::CommandFdExt as _;
use rustix::thread::CapabilitySet;

/// The number of console lines that are kept for the error message if the guest crashes. This is
/// enough for a KASAN report, which has three stack traces.
const MAX_CONSOLE_LINES: usize = 300;

/// The QEMU or user-mode Linux process of a running guest. Dropping this value kills the process.
#[derive(Debug)]
pub struct GuestProcess {
    process: Child,
    console: ConsoleBuffer,
    readers: Vec<JoinHandle<()>>,
}

/// The most recent lines from the guest's console and from its host process's stderr.
#[derive(Debug, Clone, Default)]
struct ConsoleBuffer(Arc<Mutex<VecDeque<String>>>);

/// The guest's ends of the sockets for commands, stdout and stderr.
///
/// The guest process inherits them under the same descriptor numbers. No other child process may
/// inherit them, because an open copy would prevent the EOF that signals the guest's exit.
#[derive(Debug)]
pub struct Channels {
    pub commands: OwnedFd,
    pub out: OwnedFd,
    pub err: OwnedFd,
}

/// Controls how a guest is connected to xtask's terminal.
#[derive(Debug, Clone, Copy, Default)]
pub struct ConsoleOptions {
    /// Whether to print the guest's console output live.
    pub console: bool,
    /// Whether the guest process inherits xtask's stdin and stdout for interactive use.
    pub terminal: bool,
}

impl GuestProcess {
    /// Starts the guest process. `console` holds the host end and the guest end of the socket to
    /// which the process writes the guest's console.
    pub fn start(
        mut process: Command,
        console: (UnixStream, UnixStream),
        channels: Option<Channels>,
        display: ConsoleOptions,
    ) -> Result<Self> {
        let program = process.get_program().to_string_lossy().into_owned();
        let (console_host, console_guest) = console;
        let terminal = |stdio: fn() -> Stdio| {
            if display.terminal {
                Stdio::inherit()
            } else {
                stdio()
            }
        };
        let mut inherited_fds = vec![OwnedFd::from(console_guest)];
        if let Some(Channels { commands, out, err }) = channels {
            inherited_fds.extend([commands, out, err]);
        }
        process
            .stdin(terminal(Stdio::null))
            .stdout(terminal(Stdio::null))
            .stderr(Stdio::piped())
            .preserved_fds(inherited_fds);
        let mut child = process
            .spawn()
            .with_context(|| format!("failed to start {program}"))?;
        // Close this process's copies of the guest's descriptors. Otherwise the readers would not
        // see EOF when the guest exits.
        drop(process);
        let console = ConsoleBuffer::default();
        let mut readers = vec![console.spawn_reader(console_host, display.console)];
        if let Some(stderr) = child.stderr.take() {
            readers.push(console.spawn_reader(stderr, display.console));
        }
        Ok(Self {
            process: child,
            console,
            readers,
        })
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Waits up to `timeout` for the process to exit, and returns whether it did.
    pub fn wait(&mut self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            if matches!(self.process.try_wait(), Ok(Some(_))) {
                return true;
            }
            thread::sleep(Duration::from_millis(20));
        }
        false
    }

    /// Kills the guest and returns the last lines of its console output.
    pub fn kill_and_read_console(&mut self) -> String {
        self.kill();
        self.console.text()
    }

    fn kill(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ignored = self.process.kill();
        let _ignored = self.process.wait();
        for reader in self.readers.drain(..) {
            let _ignored = reader.join();
        }
    }
}

impl Drop for GuestProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

impl ConsoleBuffer {
    /// Returns the buffered lines, joined by newlines.
    fn text(&self) -> String {
        let lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lines.iter().cloned().collect::<Vec<_>>().join("\n")
    }

    fn spawn_reader(&self, from: impl Read + Send + 'static, show: bool) -> JoinHandle<()> {
        let lines = Arc::clone(&self.0);
        thread::spawn(move || {
            let mut from = BufReader::new(from);
            let mut line = Vec::new();
            while from.read_until(b'\n', &mut line).is_ok_and(|n| n > 0) {
                let text = strip_escapes(&line);
                line.clear();
                if text.is_empty() {
                    continue;
                }
                if show {
                    eprintln!("[console] {text}");
                }
                let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
                if lines.len() == MAX_CONSOLE_LINES {
                    lines.pop_front();
                }
                lines.push_back(text);
            }
        })
    }
}

/// Removes control characters and the firmware's terminal escape sequences from a console line.
fn strip_escapes(line: &[u8]) -> String {
    let mut text = String::new();
    let line = String::from_utf8_lossy(line);
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        if c == '\x1b' {
            // Skip either a two-character sequence such as `ESC c`, or `ESC [` up to its final
            // letter.
            if chars.next() == Some('[') {
                chars.by_ref().find(char::is_ascii_alphabetic);
            }
        } else if !c.is_control() || c == '\t' {
            text.push(c);
        }
    }
    text.trim_end().to_owned()
}

/// Returns a command whose process receives SIGKILL when the spawning thread exits, even if xtask
/// crashes.
pub fn command_with_pdeathsig(program: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", program]);
    command
}

/// Returns an `unshare` command whose program has the capabilities in `needed`. If xtask lacks them,
/// the program runs in a user namespace, where it can access only the user's files.
pub fn unshare_with(needed: CapabilitySet) -> Command {
    let mut command = command_with_pdeathsig("unshare");
    if !crate::user::has_capabilities(needed) {
        command.arg("--map-root-user");
    }
    command
}

pub fn socket_pair() -> Result<(UnixStream, UnixStream)> {
    UnixStream::pair().context("failed to create a socket pair for the guest")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firmware_escape_sequences_are_stripped() {
        assert_eq!(
            strip_escapes(b"\x1bc\x1b[?7l\x1b[2JSeaBIOS (version 1)\r\n"),
            "SeaBIOS (version 1)"
        );
    }
}
