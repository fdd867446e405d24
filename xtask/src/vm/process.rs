//! The process that a guest runs in: its channels, its console, its end.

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

/// Lines of the console kept for the message of a guest's death. A KASAN report has three stack traces.
const MAX_CONSOLE_LINES: usize = 300;

/// A running guest's process; dropping it kills the guest.
#[derive(Debug)]
pub struct GuestProcess {
    process: Child,
    console: ConsoleBuffer,
    readers: Vec<JoinHandle<()>>,
}

/// The last lines of the guest's console and of the process's own messages.
#[derive(Debug, Clone, Default)]
struct ConsoleBuffer(Arc<Mutex<VecDeque<String>>>);

/// The guest's ends of its channels. The process gets them under the numbers that they have here; no
/// other child of ours does, since one that held them would hide the guest's death.
#[derive(Debug)]
pub struct Channels {
    pub commands: OwnedFd,
    pub out: OwnedFd,
    pub err: OwnedFd,
}

/// Where the guest's console and our terminal go.
#[derive(Debug, Clone, Copy, Default)]
pub struct ConsoleOptions {
    /// Whether the console is shown as it comes.
    pub console: bool,
    /// Whether the guest has our terminal.
    pub terminal: bool,
}

impl GuestProcess {
    /// Starts `process`, which writes the guest's console to `console`.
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
        // Our copies of the guest's ends would hide its end from us.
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

    /// Waits for the process to end by itself.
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

    /// Ends the guest and returns the last lines of the console.
    pub fn kill_and_read_console(&mut self) -> String {
        self.kill();
        self.console.text()
    }

    fn kill(&mut self) {
        // It may have ended already.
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
    /// All that is kept.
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

/// A console line without the firmware's escape sequences.
fn strip_escapes(line: &[u8]) -> String {
    let mut text = String::new();
    let line = String::from_utf8_lossy(line);
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        if c == '\x1b' {
            // ESC c, or ESC [ … letter.
            if chars.next() == Some('[') {
                chars.by_ref().find(char::is_ascii_alphabetic);
            }
        } else if !c.is_control() || c == '\t' {
            text.push(c);
        }
    }
    text.trim_end().to_owned()
}

/// A command whose process is killed when xtask ends, in whatever way.
pub fn command_with_pdeathsig(program: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", program]);
    command
}

/// Two connected sockets.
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
