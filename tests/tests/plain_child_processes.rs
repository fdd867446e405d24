//! Tests how child processes that crash, hang or print too much are stopped and reported.

use std::{env, fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use overlay_subprocess::{Limits, Output, RunError};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::{NodeSpec, Spec, command, eventually},
};
use serde_json::json;

use crate::{plain_cni::Container, plain_gateways::SUBNETS};

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(120),
    stdout_bytes: 1 << 20,
};

fn shell(script: &str, input: &[u8], limits: Limits) -> Result<Output, RunError> {
    overlay_subprocess::run(Command::new("sh").args(["-c", script]), input, limits)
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
    let missing = overlay_subprocess::run(&mut Command::new("/nonexistent"), b"", LIMITS);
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

/// Writes an executable shell script.
fn write_script(path: &Path, body: &str) -> Result<()> {
    // A child process writes the file. If this process did, a concurrent test's child could inherit
    // the open file, and running the script would fail with `ETXTBSY`.
    let mut write = Command::new("sh");
    write
        .args(["-c", "cat >\"$0\" && chmod +x \"$0\""])
        .arg(path);
    command::capture_with_input(&mut write, &format!("#!/bin/sh\n{body}\n")).map(drop)
}

#[test]
fn blocked_iptables_delays_no_endpoint_and_crashes_are_reported() -> Result<()> {
    let node = NodeSpec::new()
        .dual()
        .container("a", &[])
        .container("b", &[]);
    let mut cluster = Cluster::new(Spec::new().routed().node(node))?;
    let directory = cluster.lab.directory().join("programs");
    fs::create_dir(&directory)?;
    let [block, blocked, crash] = ["block", "blocked", "crash"].map(|it| directory.join(it));
    // The script waits as iptables does while kube-proxy holds its lock.
    write_script(
        &directory.join("iptables-legacy"),
        &format!(
            "cd {}; [ -e crash ] && kill -SEGV $$
             while [ -e block ]; do echo $$ >pid; mv pid blocked; sleep 0.1; done
             PATH=${{PATH#*:}} exec iptables-legacy \"$@\"",
            directory.display()
        ),
    )?;
    let path = format!("{}:{}:/usr/sbin", directory.display(), env::var("PATH")?);
    cluster.agent_mut(1)?.set_environment("PATH", path);
    cluster.agent_mut(1)?.start()?;
    cluster.init(1, &[])?;
    cluster.create_network("blue", &[&SUBNETS[..], &["--opt=egress"]].concat())?;
    cluster.attach("a", "blue", &[])?;
    let host = &cluster.lab.nodes[0].netns;
    let iptables = |line: &str| host.run("iptables-legacy", &format!("-w {line}"));
    let wait_until_repaired = || {
        eventually(SETTLE_TIMEOUT, || {
            let rules = iptables("-S FORWARD")?;
            let mut last = rules.lines().rev().take(2);
            ensure!(last.all(|rule| rule.contains("gateways")), "{rules}");
            Ok(())
        })
    };
    iptables("-P FORWARD DROP")?;
    iptables("-A FORWARD -d 192.0.2.1 -j DROP")?;
    wait_until_repaired()?;

    fs::write(&block, "")?;
    iptables("-A FORWARD -d 192.0.2.2 -j DROP")?;
    let pid = eventually(SETTLE_TIMEOUT, || Ok(fs::read_to_string(&blocked)?))?;
    let container = Container::from_lab(&cluster, "b")?;
    let port =
        json!({"runtimeConfig": {"portMappings": [{"hostPort": 8080, "containerPort": 80}]}});
    container.call_ok("ADD", &port)?;
    container.call_ok("DEL", &port)?;
    let is_waiting = Path::new("/proc").join(pid.trim()).exists();
    ensure!(is_waiting, "ADD or DEL waited until iptables was killed");
    fs::remove_file(&block)?;
    wait_until_repaired()?;

    fs::write(&crash, "")?;
    iptables("-A FORWARD -d 192.0.2.3 -j DROP")?;
    let message = "`iptables-legacy` crashed with signal: 11";
    cluster.wait_for_status_text(1, message, SETTLE_TIMEOUT)?;
    container.call_ok("ADD", &port)?;
    container.call_ok("DEL", &port)?;
    fs::remove_file(&crash)?;
    wait_until_repaired()?;
    cluster.wait_until_healthy()?;

    write_script(&directory.join("bandwidth"), "kill -SEGV $$")?;
    let limit = json!({"runtimeConfig": {"bandwidth": {"ingressRate": 1_000_000}}});
    let container = container.with_plugins_in(&directory);
    container.assert_fails("ADD", &limit, 100, "bandwidth crashed with signal: 11")
}
