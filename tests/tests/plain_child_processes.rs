//! Tests how child processes that crash, hang or print too much are stopped and reported.

use std::{env, fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use overlay_process::{Limits, Output, RunError};
use overlay_tests::{cluster::SETTLE_TIMEOUT, lab::eventually};

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(120),
    stdout_bytes: 1 << 20,
};

fn shell(script: &str, input: &[u8], limits: Limits) -> Result<Output, RunError> {
    overlay_process::run(Command::new("sh").args(["-c", script]), input, limits)
}

#[test]
fn child_output_and_exit_status_are_returned() -> Result<()> {
    // The input exceeds a pipe's buffer, so it must be written while the output is read.
    let input = vec![b'x'; 1 << 20];
    let echoed = shell("cat", &input, LIMITS)?;
    ensure!(echoed.status.success() && echoed.stdout == input);
    let silent = shell("exit 3", &input, LIMITS)?;
    ensure!(silent.failure_reason() == "exit status: 3", "{silent:?}");
    let verbose = shell("yes | head -c 1000000 >&2; exit 1", b"", LIMITS)?;
    ensure!((1..20_000).contains(&verbose.failure_reason().len()));
    Ok(())
}

#[test]
fn crashed_child_is_distinguished_from_missing_program() -> Result<()> {
    let crashed = shell("kill -SEGV $$", b"", LIMITS).unwrap_err().to_string();
    ensure!(
        crashed.starts_with("crashed") && crashed.contains("SIGSEGV"),
        "{crashed}"
    );
    let missing = overlay_process::run(&mut Command::new("/nonexistent"), b"", LIMITS);
    ensure!(matches!(missing, Err(RunError::NotInstalled)));
    Ok(())
}

#[test]
fn child_that_hangs_or_prints_without_end_is_killed() -> Result<()> {
    let flooding = shell("exec yes", b"", LIMITS);
    ensure!(matches!(flooding, Err(RunError::OutputTooLarge(_))));
    let limits = Limits {
        timeout: Duration::from_millis(300),
        ..LIMITS
    };
    let pid_file = env::temp_dir().join(format!("overlay-child-{}", std::process::id()));
    for redirections in ["", ">&- 2>&-"] {
        // On a busy machine, the shell can be killed before it has written its process ID.
        let pid = eventually(SETTLE_TIMEOUT, || {
            let path = pid_file.display();
            let script = format!("echo $$ >{path}; exec sleep 600 {redirections}");
            let result = shell(&script, b"", limits);
            ensure!(matches!(result, Err(RunError::TimedOut(_))), "{result:?}");
            Ok(fs::read_to_string(&pid_file)?.trim().parse::<u32>()?)
        })?;
        eventually(SETTLE_TIMEOUT, || {
            ensure!(!Path::new(&format!("/proc/{pid}")).exists());
            Ok(())
        })?;
        fs::remove_file(&pid_file)?;
    }
    Ok(())
}
