//! Checks that the test VM's kernel survives processes being killed at arbitrary moments, as other
//! tests do with agents.

use std::{os::unix::process::ExitStatusExt as _, process::Command, thread, time::Duration};

use anyhow::{Result, ensure};
use overlay_tests::lab::command::BackgroundProcess;

/// A Bash script that forks continuously for at most one minute.
const FORK_LOOP: &str = "while ((SECONDS < 60)); do (:); done";

/// User-mode Linux 6.12 can panic if a forking process receives SIGKILL. `BackgroundProcess::kill`
/// avoids the panic by sending SIGSTOP first.
#[test]
fn killing_a_process_that_forks_does_not_crash_the_guest() -> Result<()> {
    for round in 0..40 {
        let running = BackgroundProcess::spawn(Command::new("bash").args(["-c", FORK_LOOP]))?;
        thread::sleep(Duration::from_millis(60 + round));
        let status = running.kill().status;
        ensure!(status.signal() == Some(9), "round {round}: {status}");
    }
    Ok(())
}
