//! Boots a guest and runs commands in it, one at a time.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail};

use super::booting::BootingGuest;
use super::job::Job;
use super::mount::Mount;
use super::process::{Channels, ConsoleOptions, GuestProcess, socket_pair};
use super::share::VirtiofsShare;
use super::stream::{MarkerScanner, OutputChunk};
use super::{Flavour, Options, qemu, user_mode};
use crate::command::quote;
use crate::workspace::Workspace;
use crate::{tools, ui};

/// Maximum time for a guest to boot. An emulated boot can take two minutes while several
/// Kubernetes and Docker tests run on two CPUs.
const BOOT_TIMEOUT: Duration = Duration::from_secs(360);

/// User-mode Linux reads commands from a terminal with a buffer of 4 KiB. If that buffer fills up,
/// the kernel disables the terminal's interrupt and never enables it again.
const MAX_FRAGMENT_BYTES: usize = 2048;

/// Maximum time for a guest to acknowledge a fragment of a command.
const FRAGMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Serializes the preparation of guests, so that concurrent threads do not download or build the
/// same file twice.
static PREPARE_LOCK: Mutex<()> = Mutex::new(());

/// Identifies the stdout or stderr of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    Out,
    Err,
}

/// A running guest. Dropping this value kills the guest.
#[derive(Debug)]
pub struct Guest {
    // Declared before `shares`, so that the guest is killed before its virtiofsd servers.
    process: GuestProcess,
    /// The virtiofsd servers that export host directories to the guest.
    shares: Vec<VirtiofsShare>,
    commands: UnixStream,
    events: Receiver<(Stream, OutputEvent)>,
    directory: PathBuf,
    timeout: Duration,
}

#[derive(Debug)]
enum OutputEvent {
    Chunk(OutputChunk),
    Closed,
}

/// An output callback that immediately writes a command's output to xtask's own stdout or stderr.
pub fn write_to_stdio(stream: Stream, bytes: &[u8]) {
    // Ignore write errors, which mean that the reader has closed the pipe.
    let _ignored = match stream {
        Stream::Out => {
            let mut out = std::io::stdout().lock();
            out.write_all(bytes).and_then(|()| out.flush())
        }
        Stream::Err => std::io::stderr().lock().write_all(bytes),
    };
}

impl Guest {
    /// Fetches any missing tools and the kernel, boots the guest, and mounts the shared
    /// directories.
    ///
    /// The guest is killed when the calling thread exits, so that thread must outlive the guest.
    pub fn boot(workspace: &Workspace, options: &Options) -> Result<Self> {
        Self::boot_with(workspace, options, false)
    }

    /// Like [`Self::boot`]. If `terminal` is set, xtask's terminal is also available as
    /// `/dev/terminal` in the guest.
    pub(super) fn boot_with(
        workspace: &Workspace,
        options: &Options,
        terminal: bool,
    ) -> Result<Self> {
        let preparing = PREPARE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        tools::ensure(workspace, options.flavour.required_tools())?;
        let shares = options.shares.iter().map(|path| {
            path.canonicalize()
                .with_context(|| format!("failed to share {}", path.display()))
        });
        let options = &Options {
            shares: shares.collect::<Result<_>>()?,
            ..options.clone()
        };
        let marker = generate_marker();
        let (sender, events) = mpsc::channel();
        let (commands, commands_guest) = socket_pair()?;
        let (out, out_guest) = socket_pair()?;
        let (err, err_guest) = socket_pair()?;
        let channels = Channels {
            commands: commands_guest.into(),
            out: out_guest.into(),
            err: err_guest.into(),
        };
        let display = ConsoleOptions {
            console: options.console,
            terminal,
        };
        let start = match options.flavour {
            Flavour::Debian => qemu::start,
            Flavour::UserMode => user_mode::start,
        };
        let BootingGuest {
            description,
            process,
            mounts,
            shares: servers,
        } = start(workspace, options, &marker, channels, display)?;
        drop(preparing);
        let started = Instant::now();
        ui::step(format_args!("booting {description}"));
        forward(Stream::Out, out, &marker, sender.clone());
        forward(Stream::Err, err, &marker, sender);
        let mut guest = Self {
            process,
            shares: servers,
            commands,
            events,
            directory: "/".into(),
            timeout: options.timeout,
        };
        guest
            .wait_for_exit_status(BOOT_TIMEOUT, BOOT_TIMEOUT, &mut write_to_stdio)
            .with_context(|| format!("failed to boot {description}"))?;
        guest.mount(workspace, mounts)?;
        guest.directory = workspace.root.clone();
        ui::note(format_args!(
            "{description} booted in {:.1} s",
            started.elapsed().as_secs_f32()
        ));
        Ok(guest)
    }

    /// Runs a command and streams its stdout and stderr to `output`. Returns the exit status, or
    /// 128 plus the signal number if a signal killed the command.
    pub fn run(&mut self, job: &Job, output: &mut dyn FnMut(Stream, &[u8])) -> Result<i32> {
        self.send(&job.to_shell_line(&self.directory), output)
            .with_context(|| format!("failed to send `{}` to the guest", job.line))?;
        let timeout = job.timeout.unwrap_or(self.timeout);
        self.wait_for_exit_status(timeout, job.idle_timeout.unwrap_or(timeout), output)
            .with_context(|| format!("failed to run `{}` in the guest", job.line))
    }

    /// Sends a command line to the loop in `guest.sh`, which starts the command.
    fn send(&mut self, mut line: &str, output: &mut dyn FnMut(Stream, &[u8])) -> Result<()> {
        while !line.is_empty() {
            let (fragment, rest) = line.split_at(line.floor_char_boundary(MAX_FRAGMENT_BYTES));
            writeln!(self.commands, "{fragment}")?;
            self.wait_for_exit_status(FRAGMENT_TIMEOUT, FRAGMENT_TIMEOUT, output)?;
            line = rest;
        }
        Ok(writeln!(self.commands)?)
    }

    /// Holds those of `files` open that exist. hostfs discards the cached pages of a file with its
    /// last user, so user-mode Linux would read a program from the host again for every start.
    pub fn keep_cached(&mut self, files: &[PathBuf]) -> Result<()> {
        let mut line = "{ sleep infinity".to_owned();
        for file in files.iter().filter(|it| it.exists()) {
            line.extend([" {held}<", &quote(&file.to_string_lossy())]);
        }
        self.capture(&Job::from_shell_line(line + " & }")).map(drop)
    }

    /// Returns the host processes from which all other processes of this guest descend.
    pub fn host_pids(&self) -> Vec<u32> {
        let servers = self.shares.iter().map(VirtiofsShare::pid);
        servers.chain([self.process.pid()]).collect()
    }

    /// Runs a command and returns its stdout. A nonzero exit status is an error.
    pub fn capture(&mut self, job: &Job) -> Result<String> {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let status = self.run(job, &mut |stream, bytes| match stream {
            Stream::Out => out.extend_from_slice(bytes),
            Stream::Err => err.extend_from_slice(bytes),
        })?;
        if status != 0 {
            bail!(
                "`{}` exited with status {status} in the guest: {}",
                job.line,
                String::from_utf8_lossy(&err).trim()
            );
        }
        String::from_utf8(out)
            .with_context(|| format!("the output of `{}` is not valid UTF-8", job.line))
    }

    /// Mounts the workspace and the shared cache read-only at their host paths, followed by
    /// `mounts`. Explicit mounts are needed because a tmpfs in the guest, such as `/tmp`, may hide
    /// these paths.
    fn mount(&mut self, workspace: &Workspace, mounts: Vec<Mount>) -> Result<()> {
        let host_dirs = [workspace.root.as_path(), workspace.store.root()];
        let host_dirs = host_dirs.into_iter().filter(|directory| directory.exists());
        let table: String = host_dirs
            .map(|directory| Mount::bind_host_dir(directory, directory))
            .chain(mounts)
            .map(|mount| mount.fstab_line())
            .collect();
        let line = format!(
            "ip link set lo up; printf %s {} > /run/shares && mount -a -T /run/shares",
            quote(&table)
        );
        self.capture(&Job::from_shell_line(line))
            .map(drop)
            .context("failed to mount the workspace in the guest")
    }

    /// Forwards output until the end-of-command marker has arrived on both stdout and stderr, and
    /// returns the exit status. Kills the guest if either timeout expires.
    fn wait_for_exit_status(
        &mut self,
        timeout: Duration,
        idle_timeout: Duration,
        output: &mut dyn FnMut(Stream, &[u8]),
    ) -> Result<i32> {
        let deadline = Instant::now() + timeout;
        let mut open = 2;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.events.recv_timeout(remaining.min(idle_timeout)) {
                Ok((stream, OutputEvent::Chunk(OutputChunk::Data(bytes)))) => {
                    output(stream, &bytes)
                }
                Ok((_, OutputEvent::Chunk(OutputChunk::Exit(status)))) => {
                    open -= 1;
                    if open == 0 {
                        return Ok(status);
                    }
                }
                Ok((_, OutputEvent::Closed)) | Err(RecvTimeoutError::Disconnected) => {
                    bail!(
                        "the guest exited unexpectedly: {}",
                        self.kill_and_collect_diagnostics()
                    )
                }
                Err(RecvTimeoutError::Timeout) if idle_timeout < remaining => bail!(
                    "killed the guest because it produced no output for {} s: {}",
                    idle_timeout.as_secs(),
                    self.kill_and_collect_diagnostics()
                ),
                Err(RecvTimeoutError::Timeout) => bail!(
                    "killed the guest because it timed out after {} s: {}",
                    timeout.as_secs(),
                    self.kill_and_collect_diagnostics()
                ),
            }
        }
    }

    fn kill_and_collect_diagnostics(&mut self) -> String {
        let console = self.process.kill_and_read_console();
        let mut messages: Vec<String> = self
            .shares
            .iter_mut()
            .filter_map(VirtiofsShare::failure)
            .collect();
        if !console.is_empty() {
            messages.push(format!("last lines of the guest console:\n{console}"));
        }
        if messages.is_empty() {
            return "the guest console is empty".to_owned();
        }
        messages.join("\n")
    }
}

/// Spawns a thread that reads one output stream of the guest, splits it into data and exit
/// statuses, and sends them to the channel `to`.
fn forward(stream: Stream, mut from: UnixStream, marker: &str, to: Sender<(Stream, OutputEvent)>) {
    let mut scanner = MarkerScanner::new(marker);
    thread::spawn(move || {
        let mut buffer = vec![0; 65536];
        loop {
            match from.read(&mut buffer) {
                Ok(0) | Err(_) => break,
                Ok(length) => {
                    for chunk in scanner.feed(&buffer[..length]) {
                        if to.send((stream, OutputEvent::Chunk(chunk))).is_err() {
                            return;
                        }
                    }
                }
            }
        }
        // The send fails if the `Guest` has already been dropped.
        let _ignored = to.send((stream, OutputEvent::Closed));
    });
}

/// Generates an end-of-command marker that is very unlikely to occur in any command's output.
fn generate_marker() -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_nanos());
    format!("{now:x}{:x}", std::process::id())
}

#[cfg(test)]
mod tests {
    use super::super::Kernel;
    use super::*;

    #[test]
    fn user_mode_guest_accepts_commands_after_a_long_one() -> Result<()> {
        let (workspace, kernel) = (Workspace::find()?, Kernel::V6_12);
        if !crate::user::is_root() || !user_mode::is_available(&workspace, kernel)? {
            println!("SKIPPED: the test needs root and user-mode Linux {kernel}");
            return Ok(());
        }
        let mut guest = Guest::boot(&workspace, &Options::user_mode(kernel))?;
        for text in ["é \\\n".repeat(2000), "short".to_owned()] {
            assert_eq!(guest.capture(&Job::new(["printf", "%s", &text]))?, text);
        }
        Ok(())
    }
}
