//! Tests that `overlay-agent` acts as all three programs, and that Cargo's `overlay` and
//! `overlay-agent-kubernetes` do not contain the agent.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_tests::lab::{command, eventually, overlay_binary};

const CLI: &str = "overlay";
const AGENT: &str = "overlay-agent";
const KUBERNETES_AGENT: &str = "overlay-agent-kubernetes";
const TIMEOUT: Duration = Duration::from_secs(60);

/// A temporary directory that starts with only one of the built binaries.
struct Installation(PathBuf);

impl Installation {
    fn new(name: &str, binary: &str) -> Result<Self> {
        let overlay = overlay_binary()?;
        let directory = overlay.with_file_name(format!("{name}-{}", std::process::id()));
        fs::create_dir(&directory)?;
        let installation = Self(directory);
        fs::hard_link(overlay.with_file_name(binary), installation.0.join(binary))?;
        Ok(installation)
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<command::Output> {
        command::run(Command::new(self.0.join(program)).args(arguments), TIMEOUT)
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        let _ignored = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn only_the_agent_contains_the_kubernetes_client() -> Result<()> {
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
    ensure!(contains_client(&overlay.with_file_name(AGENT))?);
    ensure!(!contains_client(&overlay.with_file_name(KUBERNETES_AGENT))?);
    ensure!(!contains_client(&overlay)?);
    Ok(())
}

#[test]
fn name_of_a_link_selects_the_program() -> Result<()> {
    let installation = Installation::new("links", AGENT)?;
    for (link, program) in [(CLI, CLI), (KUBERNETES_AGENT, AGENT)] {
        symlink(AGENT, installation.0.join(link))?;
        let output = installation.run(link, &["--version"])?;
        ensure!(
            output.stdout.split(' ').next() == Some(program),
            "{output:?}"
        );
    }
    Ok(())
}

#[test]
fn kubernetes_agent_keeps_the_process_name_overlay_agent() -> Result<()> {
    let installation = Installation::new("process-name", AGENT)?;
    let link = installation.0.join(KUBERNETES_AGENT);
    symlink(AGENT, &link)?;
    for program in [link, overlay_binary()?.with_file_name(KUBERNETES_AGENT)] {
        // The process blocks while reading its configuration from stdin, which leaves time to check
        // its name.
        let mut agent = Command::new(program)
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
        result?;
    }
    Ok(())
}

#[test]
fn kubernetes_agent_executes_the_agent_with_its_arguments() -> Result<()> {
    let installation = Installation::new("exec", KUBERNETES_AGENT)?;
    let script = installation.0.join(AGENT);
    fs::write(&script, "#!/bin/sh\necho \"$PPID $*\"\nexit 7\n")?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    let output = installation.run(KUBERNETES_AGENT, &["kubernetes", "bootstrap"])?;
    let expected = format!("{} kubernetes bootstrap\n", std::process::id());
    ensure!(
        output.status.code() == Some(7) && output.stdout == expected,
        "{output:?}"
    );
    Ok(())
}

#[test]
fn kubernetes_agent_reports_a_missing_or_wrong_agent() -> Result<()> {
    let installation = Installation::new("missing", KUBERNETES_AGENT)?;
    let fails_with = |reason: &str| -> Result<()> {
        let output = installation.run(KUBERNETES_AGENT, &["--version"])?;
        ensure!(
            output.status.code() == Some(1)
                && output.stderr.contains(reason)
                && output.stderr.contains("install overlay-agent from"),
            "{output:?}"
        );
        Ok(())
    };
    fails_with("No such file")?;
    let (wrong, launcher) = (
        installation.0.join(AGENT),
        installation.0.join(KUBERNETES_AGENT),
    );
    symlink(&launcher, &wrong)?;
    fails_with("a copy of this program")?;
    fs::remove_file(&wrong)?;
    fs::hard_link(&launcher, &wrong)?;
    fails_with("a copy of this program")
}
