//! Runs a program that creates labs in a child process, so that the parent can clean up after a
//! signal.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
};

use crate::lab;

/// The environment variable that identifies the child process, which does the actual work.
const WORKER_ENV: &str = "OVERLAY_LAB_WORKER";

/// The parent's reaction to Ctrl-C (SIGINT).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnInterrupt {
    /// Kill the child and remove the labs that it created.
    KillChild,
    /// Ignore the signal, because the child runs an interactive shell that handles it.
    Ignore,
}

/// Re-executes this program with the same arguments, and runs `work` in the child. `work` returns
/// the exit status. On SIGTERM, the parent kills the child and cleans up.
pub fn run_in_child(
    name: &str,
    interrupt: OnInterrupt,
    work: impl FnOnce() -> Result<u8>,
) -> ExitCode {
    let status = if std::env::var_os(WORKER_ENV).is_some() {
        work()
    } else {
        supervise(name, interrupt)
    };
    match status {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            eprintln!("{name}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn supervise(name: &str, interrupt: OnInterrupt) -> Result<u8> {
    let mut interrupted = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    let mut terminated = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let own = std::env::current_exe().with_context(|| format!("find the file of {name}"))?;
    let mut command = Command::new(own);
    command
        .args(std::env::args_os().skip(1))
        .env(WORKER_ENV, "1");
    // SAFETY: between fork and exec, the closure only makes one system call, which takes no
    // pointers.
    unsafe {
        command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?));
    }
    let mut worker = command.spawn().with_context(|| format!("start {name}"))?;
    let signal = loop {
        tokio::select! {
            status = worker.wait() => {
                let code = status.with_context(|| format!("wait for {name}"))?.code();
                return Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1));
            }
            _ = interrupted.recv() => if interrupt == OnInterrupt::KillChild {
                break SignalKind::interrupt()
            },
            _ = terminated.recv() => break SignalKind::terminate(),
        }
    };
    worker.kill().await.with_context(|| format!("end {name}"))?;
    lab::remove_leftovers();
    eprintln!("{name}: interrupted, and what it had made was removed");
    Ok(u8::try_from(128 + signal.as_raw_value()).unwrap_or(1))
}
