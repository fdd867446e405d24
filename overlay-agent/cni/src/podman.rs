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
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::{files, podman_arguments};

/// The argument with which the plugin runs itself in the background, and then calls the agent.
pub const REPORT_COMMAND: &str = "report-dns";
/// The key that notifies the agent that a report will follow.
pub const PENDING_KEY: &str = "ovl/dnsPending";
/// The key under which the agent receives the servers.
pub const SERVERS_KEY: &str = "ovl/dnsServers";

const INSPECT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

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

/// Starts the background process. `setup` is the input from netavark.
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

/// Returns the list of the container's DNS servers, or `None` if Podman does not report it in time.
pub fn inspect_servers(podman: &[String], container: &str) -> Option<Value> {
    let (executable, options) = podman.split_first()?;
    let mut child = Command::new(executable)
        .args(options)
        .args([
            "container",
            "inspect",
            "--format={{json .HostConfig.Dns}}",
            "--",
            container,
        ])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .ok()?;
    let started = Instant::now();
    while child.try_wait().ok()?.is_none() {
        if started.elapsed() > INSPECT_TIMEOUT {
            child.kill().ok()?;
            break;
        }
        thread::sleep(POLL_INTERVAL);
    }
    serde_json::from_slice(&child.wait_with_output().ok()?.stdout).ok()
}
