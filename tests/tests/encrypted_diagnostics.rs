//! Tests the diagnostic commands in an encrypted network, which the commands of the quick start for
//! plain hosts create.

use anyhow::{Result, ensure};
use data_encoding::HEXLOWER;
use overlay_api::throughput::ThroughputTest;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    lab::{self, eventually, wire::FrameKind},
    quick_start::QuickStart,
};

use crate::plain_diagnostics::{
    bundle::{assert_absent, create_bundle},
    connectivity::{assert_no_test_network, passes, run_test},
    trace::check_trace,
};

const ALL_PASS: &str =
    "setup=2 connection=2 large_packets=2 encryption=2 names=2 service=2 egress=2 cleanup=1";

/// Measures from node 2 to node 1, and checks the results, the wire and the cleanup.
fn check_throughput(cluster: &Cluster) -> Result<()> {
    for (node, option, expected) in [
        (1, "--duration=11s", "from 100ms to 10s"),
        (1, "--node=node-2,node-2", "two different nodes"),
        (1, "--plain", "cannot be used with"),
        (2, "--duration=1s", "not a manager"),
    ] {
        let (_, message) =
            cluster.expect_failure(node, &["connectivity-test", "--throughput", option])?;
        ensure!(message.contains(expected), "{option}: {message}");
    }
    let count_listeners = || -> Result<usize> {
        let sockets = cluster.lab.node(1)?.netns.run("cat", "/proc/net/tcp")?;
        // 0A is the state LISTEN.
        Ok(sockets.matches(" 0A ").count())
    };
    let (listeners, capture) = (count_listeners()?, cluster.lab.capture()?);
    let command =
        "connectivity-test --throughput --node=node-2,node-1 --duration=100ms --format=json";
    let output = cluster.overlay(1, &Vec::from_iter(command.split(' ')))?;
    let wire = capture.stop()?;
    let ThroughputTest { test, throughput } = serde_json::from_str(&output)?;
    ensure!(
        passes(&test) == ALL_PASS && throughput.sender == "node-2",
        "{output}"
    );
    for results in [&throughput.encrypted, &throughput.bare] {
        ensure!(
            results.len() == 4 && results.iter().all(|it| it.value > 0),
            "{output}"
        );
    }
    ensure!(throughput.limits.len() == 2, "{output}");
    let cleartext = wire.count(|kind| matches!(kind, FrameKind::Vxlan(_)));
    ensure!(wire.esp_count() > 0 && cleartext == 0, "{}", wire.summary());
    assert_no_test_network(cluster)?;
    eventually(SETTLE_TIMEOUT, || {
        for node in [1, 2] {
            ensure!(
                cluster.endpoint_names(node)?.is_empty(),
                "node {node} has an endpoint"
            );
        }
        ensure!(
            count_listeners()? <= listeners,
            "the receiver still listens"
        );
        Ok(())
    })
}

#[test]
fn diagnostics_confirm_esp_on_the_wire_and_reveal_no_ipsec_key() -> Result<()> {
    let mut guide = QuickStart::read("hosts");
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    guide.create_cluster(&mut cluster)?;
    let test = run_test(&cluster, "")?;
    ensure!(test.encrypted && passes(&test) == ALL_PASS, "{test:#?}");
    check_throughput(&cluster)?;

    for (shown, name) in [("web-1", "a"), ("web-2", "b")] {
        // The page creates the namespace again under the lab's name, so that the lab removes it.
        let netns = cluster.lab.netns(name)?.name();
        lab::command::run_args("ip", &format!("netns del {netns}"))?;
        guide.replace(
            &format!("--netns {shown}"),
            &format!("--netns {netns} --name {name}"),
        )?;
        guide.replace(shown, netns)?;
    }
    guide.follow("Connect the hosts", &cluster, None)?;
    guide.follow("Connect two containers", &cluster, None)?;
    guide.follow("Verify", &cluster, None)?;
    cluster.wait_until_healthy()?;
    check_trace(
        &cluster,
        2,
        "a b",
        None,
        "node-1 encrypts for node-2 with ESP, key epoch",
    )?;
    // During a rotation, the kernel holds the keys of two epochs.
    cluster.overlay(1, &["keys", "rotate"])?;
    let states = cluster.lab.node(1)?.netns.ip("xfrm state")?;
    let (output, _, text) = create_bundle(&cluster, 1, "bundle.tar.gz")?;
    ensure!(
        output.status.success() && text.contains("\"spi\""),
        "{output:?}"
    );
    let keys = states
        .split_whitespace()
        .filter_map(|it| it.strip_prefix("0x"));
    let keys = Vec::from_iter(keys.filter(|it| it.len() >= 64));
    ensure!(keys.len() >= 2, "the kernel shows no keys");
    for key in keys {
        assert_absent(&text, &HEXLOWER.decode(key.as_bytes())?, "an IPsec key")?;
    }
    Ok(())
}

#[test]
#[ignore = "waits for the fallback to UDP: `cargo xtask test encrypted_diagnostics --long`"]
fn connectivity_test_passes_over_udp_if_esp_is_blocked() -> Result<()> {
    let cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.block_traffic("ip protocol esp")?;
    let test = run_test(&cluster, "")?;
    ensure!(passes(&test) == ALL_PASS, "{test:#?}");
    Ok(())
}
