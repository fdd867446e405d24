//! Runs the connectivity test in healthy and in faulty clusters, and interrupts it.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_api::connectivity::ConnectivityTest;
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, spec_with_containers},
    lab::{
        command::{BackgroundProcess, send_signal},
        eventually,
    },
};
use rustix::process::Signal;

use super::run;

/// Runs a test on node 1, and checks that it leaves nothing behind.
pub fn run_test(cluster: &Cluster, options: &str) -> Result<ConnectivityTest> {
    let output = run(
        cluster,
        1,
        format!("connectivity-test --format json {options}").trim(),
    )?;
    let test: ConnectivityTest =
        serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    ensure!(
        output.status.success() == test.failures.is_empty() && output.stderr.contains("Creating"),
        "{output:?}"
    );
    assert_no_test_network(cluster)?;
    Ok(test)
}

/// Returns the number of passes of each check, in the form `setup=3 connection=6`.
pub fn passes(test: &ConnectivityTest) -> String {
    Vec::from_iter(
        test.checks
            .iter()
            .map(|it| format!("{}={}", it.check.name(), it.passed)),
    )
    .join(" ")
}

pub fn assert_no_test_network(cluster: &Cluster) -> Result<()> {
    let networks = cluster.json(1, &["network", "ls"])?.to_string();
    ensure!(!networks.contains("connectivity-test"), "{networks}");
    Ok(())
}

/// Checks that the test finds one cause, which is the check `check` on node 3.
fn assert_node_3_blamed(cluster: &Cluster, check: &str, text: &str) -> Result<()> {
    let failures = run_test(cluster, "--retry 0s")?.failures;
    ensure!(
        matches!(&failures[..], [it] if it.check.name() == check && it.nodes == ["node-3"] && it.message.contains(text)),
        "{failures:#?}"
    );
    Ok(())
}

/// Starts a test that cannot pass, and waits until it repeats its checks.
fn start_failing_test(cluster: &Cluster) -> Result<BackgroundProcess> {
    let egress = format!("--egress={}:9", cluster.address(2)?);
    let process = BackgroundProcess::spawn(
        &mut cluster.command(1, &["connectivity-test", &egress, "--retry=8s"])?,
    )?;
    eventually(SETTLE_TIMEOUT, || {
        let test = cluster.agent(1)?.get_ok("/v1/connectivity-test")?;
        ensure!(test.contains("retrying"), "{test}");
        Ok(())
    })?;
    Ok(process)
}

#[test]
fn connectivity_test_passes_without_a_trace_and_blames_the_faulty_node() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    cluster.create_network("blue", &[])?;
    // This container sends its router solicitations and address probes during the test.
    cluster.attach("a", "blue", &[])?;
    let test = run_test(&cluster, "")?;
    let expected = "setup=3 connection=6 large_packets=6 names=3 service=3 egress=3 cleanup=1";
    ensure!(passes(&test) == expected && !test.encrypted, "{test:#?}");
    let alone = run_test(&cluster, "--node node-2")?;
    ensure!(
        passes(&alone) == "setup=1 names=1 service=1 egress=1 cleanup=1",
        "{alone:#?}"
    );
    let status = cluster.overlay(1, &["status"])?;
    let counted = cluster.lab.node(1)?.drops("Autoconfiguration")?;
    ensure!(
        !status.contains("DROPPED") && counted > 0,
        "{counted}: {status}"
    );
    let (_, message) = cluster.expect_failure(2, &["connectivity-test"])?;
    ensure!(message.contains("not a manager"), "{message}");

    let interrupted = start_failing_test(&cluster)?;
    let (_, message) = cluster.expect_failure(1, &["connectivity-test"])?;
    ensure!(message.contains("already running"), "{message}");
    send_signal(interrupted.pid(), Signal::INT)?;
    let output = interrupted.wait(COMMAND_TIMEOUT)?;
    ensure!(
        output.status.code() == Some(1)
            && output.stdout.contains("FAIL egress")
            && output.stdout.contains("cancelled"),
        "{output:?}"
    );
    assert_no_test_network(&cluster)?;
    eventually(SETTLE_TIMEOUT, || {
        let routes = cluster.lab.node(3)?.netns.ip("route show table all")?;
        ensure!(
            !routes.contains("198.18.") && cluster.endpoint_names(3)?.is_empty(),
            "{routes}"
        );
        Ok(())
    })?;

    // The rule matches the inner protocol UDP, so path MTU discovery cannot avoid the loss.
    cluster.block_traffic(&format!(
        "ip daddr {} udp dport 4789 ip length > 1400 @th,312,8 17",
        cluster.address(3)?
    ))?;
    assert_node_3_blamed(&cluster, "large_packets", "bytes")?;
    cluster.unblock_traffic()?;
    cluster.block_traffic(&format!("ip daddr {} udp dport 4789", cluster.address(3)?))?;
    assert_node_3_blamed(&cluster, "connection", "UDP 4789")?;
    cluster.unblock_traffic()?;
    cluster.agent_mut(3)?.kill()?;
    let failures = run_test(&cluster, "--retry 0s")?.failures;
    ensure!(
        matches!(&failures[..], [it] if it.message.contains("agent on node-3")),
        "{failures:#?}"
    );
    Ok(())
}

#[test]
#[ignore = "waits for the test's lifetime of three minutes: `cargo xtask test plain_diagnostics --long`"]
fn connectivity_test_cleans_up_after_a_killed_command_or_agent() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_network("blue", &[])?;
    start_failing_test(&cluster)?.kill();
    eventually(SETTLE_TIMEOUT, || assert_no_test_network(&cluster))?;

    let orphaned = start_failing_test(&cluster)?;
    cluster.agent_mut(1)?.kill()?;
    ensure!(
        orphaned
            .wait(COMMAND_TIMEOUT)?
            .stderr
            .contains("lost track")
    );
    cluster.agent_mut(1)?.start()?;
    ensure!(assert_no_test_network(&cluster).is_err());
    eventually(Duration::from_secs(240), || {
        assert_no_test_network(&cluster)
    })
}
