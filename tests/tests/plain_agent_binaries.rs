//! Tests that `overlay-agent` does not contain the Kubernetes client, and executes
//! `overlay-agent-kubernetes` when it needs the client.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_tests::lab::{command, eventually, overlay_binary};

const AGENT: &str = "overlay-agent";
const KUBERNETES_AGENT: &str = "overlay-agent-kubernetes";
const TIMEOUT: Duration = Duration::from_secs(60);

/// A directory that contains only `overlay-agent` and a configuration that enables Kubernetes.
struct Installation(PathBuf);

impl Installation {
    fn new(name: &str) -> Result<Self> {
        let overlay = overlay_binary()?;
        let directory = overlay.with_file_name(format!("{name}-{}", std::process::id()));
        fs::create_dir(&directory)?;
        let installation = Self(directory);
        let (built, installed) = (overlay.with_file_name(AGENT), installation.0.join(AGENT));
        fs::hard_link(built, installed)?;
        // The socket cannot be created, so an agent that starts by mistake exits before it changes the host.
        let config = "[api]\nsocket = \"/proc/overlay/agent.sock\"\n[kubernetes]\nenabled = true\n";
        fs::write(installation.0.join("agent.toml"), config)?;
        Ok(installation)
    }

    fn run(&self, arguments: &[&str]) -> Result<command::Output> {
        let mut agent = Command::new(self.0.join(AGENT));
        command::run(agent.args(arguments).current_dir(&self.0), TIMEOUT)
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        let _ignored = fs::remove_dir_all(&self.0);
    }
}

/// The commands that need the Kubernetes client.
const COMMANDS: [&[&str]; 2] = [
    &["run", "--config", "agent.toml"],
    &["kubernetes", "bootstrap"],
];

#[test]
fn only_the_kubernetes_agent_contains_the_kubernetes_client() -> Result<()> {
    // Detect the client by the name of the environment variable from which it reads the API
    // server's address.
    let contains_client = |path: &Path| -> Result<bool> {
        let mut grep = Command::new("grep");
        let output = command::run(
            grep.args(["-qaF", "KUBERNETES_SERVICE_HOST"]).arg(path),
            TIMEOUT,
        )?;
        ensure!(output.stderr.is_empty(), "{output:?}");
        Ok(output.status.success())
    };
    let overlay = overlay_binary()?;
    ensure!(contains_client(&overlay.with_file_name(KUBERNETES_AGENT))?);
    ensure!(!contains_client(&overlay.with_file_name(AGENT))?);
    ensure!(!contains_client(&overlay)?);
    Ok(())
}

#[test]
fn the_kubernetes_agent_replaces_the_process_and_gets_its_arguments() -> Result<()> {
    let installation = Installation::new("exec")?;
    let script = installation.0.join(KUBERNETES_AGENT);
    fs::write(&script, "#!/bin/sh\necho \"$PPID $*\"\nexit 7\n")?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    for arguments in COMMANDS {
        let output = installation.run(arguments)?;
        let expected = format!("{} {}\n", std::process::id(), arguments.join(" "));
        ensure!(
            output.status.code() == Some(7) && output.stdout == expected,
            "{output:?}"
        );
    }
    Ok(())
}

#[test]
fn a_configuration_from_a_pipe_reaches_the_kubernetes_agent() -> Result<()> {
    let installation = Installation::new("pipe")?;
    let script = installation.0.join(KUBERNETES_AGENT);
    let check = format!("#!/bin/sh\nshift\nexec ./{AGENT} check-config \"$@\"\n");
    fs::write(&script, check)?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    let mut agent = Command::new(installation.0.join(AGENT));
    agent
        .args(["run", "--config", "/dev/stdin"])
        .current_dir(&installation.0);
    let config = fs::read_to_string(installation.0.join("agent.toml"))?;
    let from_pipe = command::capture_with_input(&mut agent, &config)?;
    let from_file = installation.run(COMMANDS[0])?.stdout;
    ensure!(
        from_pipe == from_file && from_pipe.contains("/proc/overlay/agent.sock"),
        "{from_pipe}"
    );
    Ok(())
}

#[test]
fn kubernetes_agent_keeps_the_process_name_overlay_agent() -> Result<()> {
    // The process blocks while reading its configuration from stdin, which leaves time to check its
    // name.
    let mut agent = Command::new(overlay_binary()?.with_file_name(KUBERNETES_AGENT))
        .args(["check-config", "--config", "/dev/stdin"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    let result = eventually(TIMEOUT, || {
        let name = fs::read_to_string(format!("/proc/{}/comm", agent.id()))?;
        ensure!(name.trim_end() == AGENT, "{name}");
        Ok(())
    });
    agent.wait()?;
    result
}

#[test]
fn a_missing_or_wrong_kubernetes_agent_is_reported() -> Result<()> {
    let installation = Installation::new("missing")?;
    let fails_with = |reason: &str| {
        for arguments in COMMANDS {
            let output = installation.run(arguments)?;
            ensure!(
                output.status.code() == Some(1)
                    && output.stderr.contains(reason)
                    && output.stderr.contains("install overlay-agent-kubernetes"),
                "{output:?}"
            );
        }
        Ok(())
    };
    fails_with("No such file")?;
    let (agent, wrong) = (
        installation.0.join(AGENT),
        installation.0.join(KUBERNETES_AGENT),
    );
    symlink(&agent, &wrong)?;
    fails_with("built without the Kubernetes client")?;
    fs::remove_file(&wrong)?;
    fs::hard_link(&agent, &wrong)?;
    fails_with("built without the Kubernetes client")
}
