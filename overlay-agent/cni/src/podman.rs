//! Finds the DNS servers of `podman run --dns`.
//!
//! Podman leaves these servers to a network that has its own resolver, but netavark does not pass
//! them to plugins. Podman also locks the container until it has started. A background process
//! therefore inspects the container afterwards, and reports the servers to the agent.

use std::{
    env, fs,
    io::{self, Write as _},
    os::unix::process::parent_id,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use overlay_subprocess::Limits;
use serde_json::Value;

use crate::{files, podman_arguments};

/// The argument with which the plugin runs itself in the background, and then calls the agent.
pub const REPORT_COMMAND: &str = "report-dns";
/// The key that notifies the agent that a report will follow.
pub const PENDING_KEY: &str = "ovl/dnsPending";
/// The key under which the agent receives the servers.
pub const SERVERS_KEY: &str = "ovl/dnsServers";

const INSPECT_LIMITS: Limits = Limits {
    timeout: Duration::from_secs(30),
    stdout_bytes: 64 << 10,
};

/// Returns the executable and storage options of the Podman process that ran netavark. Returns
/// `None` if there is no such process, or if its arguments show that the container has no servers.
pub fn command_to_inspect() -> Option<Vec<String>> {
    let status = files::read(Path::new(&format!("/proc/{}/status", parent_id())))?;
    let podman = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    let process = Path::new("/proc").join(podman.trim());
    let executable = fs::read_link(process.join("exe")).ok()?;
    if executable.file_name()? != "podman" {
        return None;
    }
    let arguments = files::read(&process.join("cmdline"))?;
    let mut command = vec![executable.to_str()?.to_owned()];
    command.extend(podman_arguments::storage_options(&arguments)?);
    Some(command)
}

/// Starts the background process, which has its own timeouts. `setup` is the input from netavark.
pub fn start_report(podman: &[String], setup: &Value) -> io::Result<()> {
    // netavark and Podman wait until the plugin's output is closed, so it must not be inherited.
    let mut child = Command::new(env::current_exe()?)
        .arg(REPORT_COMMAND)
        .args(podman)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let stdin = child.stdin.take();
    stdin.map_or(Ok(()), |mut it| it.write_all(setup.to_string().as_bytes()))
}

/// Returns the list of the container's DNS servers, or the reason why Podman did not report it.
pub fn inspect_servers(podman: &[String], container: &str) -> Result<Value, String> {
    let (executable, options) = podman
        .split_first()
        .ok_or("the path of Podman is missing")?;
    let mut command = Command::new(executable);
    command.args(options).args([
        "container",
        "inspect",
        "--format={{json .HostConfig.Dns}}",
        "--",
        container,
    ]);
    match overlay_subprocess::run(&mut command, b"", INSPECT_LIMITS) {
        Ok(output) if output.status.success() => serde_json::from_slice(&output.stdout)
            .map_err(|error| format!("{executable} printed invalid JSON: {error}")),
        Ok(output) => Err(format!("{executable} failed: {}", output.failure_reason())),
        Err(error) => Err(format!("{executable} {error}")),
    }
}
