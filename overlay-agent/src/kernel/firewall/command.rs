//! Runs `nft` and `iptables` as child processes and captures their output.

use std::{env, ffi::OsString, io, process::Stdio};

use tokio::{io::AsyncWriteExt as _, process::Command};

use super::FirewallError;

/// The exit status and output of a finished command.
pub(super) struct CommandOutput {
    pub(super) success: bool,
    pub(super) stdout: Vec<u8>,
    pub(super) stderr: String,
}

/// Runs `program` in the calling thread's network namespace, with `input` on its stdin. Returns
/// `None` if the program is not installed.
pub(super) async fn run(
    program: &'static str,
    arguments: &[&str],
    input: &[u8],
) -> Result<Option<CommandOutput>, FirewallError> {
    let failed = |error| FirewallError::Run { program, error };
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env("PATH", search_path())
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    let stdin = child.stdin.take();
    let write = async move {
        if let Some(mut stdin) = stdin {
            stdin.write_all(input).await?;
        }
        Ok(())
    };
    let (written, output) = tokio::join!(write, child.wait_with_output());
    let output = output.map_err(failed)?;
    match written {
        // Report a write error only if the program succeeded. A program that fails early closes its
        // stdin, and its stderr explains the failure better.
        Err(error) if output.status.success() => return Err(failed(error)),
        _ => {}
    }
    Ok(Some(CommandOutput {
        success: output.status.success(),
        stdout: output.stdout,
        stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    }))
}

/// Returns `PATH` with the sbin directories appended. The firewall tools are installed there, and
/// not every user's `PATH` includes them.
fn search_path() -> OsString {
    let mut path = env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin");
    path
}
