//! Tests data path probes between agents. A path that a firewall blocks must be reported, and DNS
//! responses must avoid the endpoints behind it. A narrow path must not stall TCP.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::Vni;
use overlay_kernel::bpf::PinnedBpf;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, resolve, spec_with_containers},
    lab::{
        Family, NodeSpec, Spec, WIRE, checks::MARKER, eventually, eventually_without_backoff,
        traffic::transfer,
    },
};
use serde_json::Value;

#[test]
fn blocked_vxlan_is_reported_until_unblocked() -> Result<()> {
    let first = NodeSpec::new().container("a", &[]).container("web-1", &[]);
    let second = NodeSpec::new().container("b", &[]).container("web-2", &[]);
    let mut cluster = Cluster::up(Spec::new().node(first).node(second))?;
    let narrow = format!("link set {WIRE} mtu 1400");
    cluster.lab.node(2)?.netns.ip(&narrow)?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/24"], &["a", "b"])?;
    let mut web: Vec<IpAddr> = Vec::new();
    for node in [1, 2] {
        let netns = cluster.lab.netns(&format!("web-{node}"))?.name().to_owned();
        let attach = [
            "endpoint", "attach", "green", "--name", "web", "--netns", &netns,
        ];
        let response = cluster.json(node, &attach)?;
        web.push(
            response["addresses"][0]
                .as_str()
                .unwrap_or_default()
                .parse()?,
        );
    }
    check_path_mtu_discovery(&cluster)?;
    cluster.assert_blocked_path_is_reported("plain", &["udp dport 4789"], "UDP 4789", || {
        // TCP passes to the same address, so the remedy names the tunnel's port.
        cluster.wait_for_problem_text(1, "allow UDP 4789")?;
        // While the path is blocked, DNS returns only the reachable endpoint.
        wait_for_dns(&cluster, &web[..1])
    })?;
    wait_for_dns(&cluster, &web)?;

    // The probes' internal endpoints and addresses must not appear in any listing.
    let networks = cluster.json(1, &["network", "ls"])?;
    let endpoints = cluster.json(1, &["endpoint", "ls"])?;
    let count = |listed: &serde_json::Value| listed.as_array().map(Vec::len);
    ensure!(count(&networks) == Some(1), "{networks}");
    ensure!(count(&endpoints) == Some(2), "{endpoints}");
    let shown = cluster.overlay(1, &["dataplane", "show"])?;
    ensure!(!shown.contains("100.80."), "{shown}");

    for (node, expected) in [
        ("nobody", "node nobody does not exist"),
        ("node-1", "is the local node"),
    ] {
        let (status, error) = cluster.expect_failure(1, &["ping", node])?;
        ensure!(status == 1 && error.contains(expected), "{status}: {error}");
    }
    Ok(())
}

#[test]
fn status_names_different_ip_families_and_a_removal() -> Result<()> {
    let nodes = [
        NodeSpec::new().dual(),
        NodeSpec::new().container("a", &[]),
        NodeSpec::new().dual().container("b", &[]),
    ];
    let mut cluster = Cluster::new(nodes.into_iter().fold(Spec::new(), Spec::node))?;
    for node in 1..=3 {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    cluster.join(2, 1, "worker")?;
    let address = |node, family| cluster.lab.underlay.vtep(node, family);
    let (v4, v6) = (address(3, Family::V4)?, address(3, Family::V6)?);
    let (manager, token) = (address(1, Family::V6)?, cluster.token(1, "worker")?);
    let only_v6 = format!("--advertise={v6}");
    cluster.join_with_options(3, &manager.to_string(), &token, &[&only_v6])?;
    cluster.create_network("green", &[])?;
    for container in ["a", "b"] {
        cluster.attach(container, "green", &[])?;
    }
    let wait_for_only_problem = |cluster: &Cluster, node, code: &str| {
        eventually(SETTLE_TIMEOUT, || {
            let problems = cluster.status(node)?["problems"].clone();
            let is_alone = problems[0]["code"] == code && problems[1].is_null();
            ensure!(is_alone, "node {node}: {problems}");
            Ok(())
        })
    };
    for node in [2, 3] {
        wait_for_only_problem(&cluster, node, "peer_family_mismatch")?;
    }
    let both = format!("--advertise={v4},{v6}");
    cluster.overlay(1, &["node", "update", &both, "node-3"])?;
    cluster.wait_for_ping("a", "b", "green")?;
    cluster.wait_until_healthy()?;

    // A removed node has no use for a manager, also after a restart.
    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-2"])?;
    wait_for_only_problem(&cluster, 2, "node_removed")?;
    for node in [1, 2] {
        cluster.agent_mut(node)?.stop()?;
    }
    cluster.agent_mut(2)?.start()?;
    wait_for_only_problem(&cluster, 2, "node_removed")?;
    cluster.overlay(2, &["leave", "--force", "--yes"])?;
    cluster.agent_mut(1)?.start()?;
    eventually(SETTLE_TIMEOUT, || cluster.join(2, 1, "worker"))?;
    cluster.wait_until_healthy()
}

/// Waits until container `a` resolves the name `web` to exactly the addresses in `web`, in any
/// order.
fn wait_for_dns(cluster: &Cluster, web: &[IpAddr]) -> Result<()> {
    let expected = BTreeSet::from_iter(web);
    eventually(SETTLE_TIMEOUT, || {
        let found = resolve(cluster.lab.netns("a")?, "web")?;
        ensure!(
            BTreeSet::from_iter(&found) == expected,
            "{found:?}, and not {web:?}"
        );
        Ok(())
    })
}

/// Checks that probes discover the smaller MTU of node 2's device. The nodes share a switch, so the
/// sender receives no ICMP error.
fn check_path_mtu_discovery(cluster: &Cluster) -> Result<()> {
    let datagrams = || {
        let ping = cluster.lab.ping("a", "b", "green")?;
        ping.size(1400).allow_fragmentation().expect_no_loss()
    };
    eventually(SETTLE_TIMEOUT, || {
        datagrams()?;
        let path = cluster.probed_path(1, 2, "plain")?;
        ensure!(path["mtu"].as_u64().is_some_and(|it| it < 1400), "{path}");
        Ok(())
    })
    .with_context(|| cluster.diagnostics())?;
    // The reduced path MTU must not be reported as a problem or as drift.
    cluster.overlay(1, &["dataplane", "show"])?;
    cluster.check_healthy(1)
}

#[test]
fn new_narrow_path_without_icmp_stalls_tcp_only_briefly() -> Result<()> {
    const LINE_MTU: u64 = 1492;
    /// TCP retransmits after 0.2, 0.6, 1.4 and 3.1 seconds. An idle machine needs the second
    /// retransmission, and a busy one the third.
    const MAX_DURATION: Duration = Duration::from_secs(3);
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.block_traffic(&format!("ip length > {LINE_MTU} udp dport 4789"))?;
    cluster.create_network("green", &[])?;
    for container in ["a", "b"] {
        cluster.attach(container, "green", &[])?;
    }
    // The transfer must start before the routine measurement, which follows three seconds later.
    eventually_without_backoff(SETTLE_TIMEOUT, || check_probe_endpoints(&cluster))?;
    cluster.wait_for_ping("a", "b", "green")?;
    let installed_mtu = || -> Result<Option<u64>> {
        let peers: Value = serde_json::from_str(&cluster.agent(1)?.get_ok("/v1/peers")?)?;
        Ok(peers[0]["path_mtu"].as_u64())
    };

    let before = installed_mtu()?;
    let (a, b) = (cluster.lab.netns("a")?, cluster.lab.netns("b")?);
    let duration = transfer(a, b, cluster.lab.ip("b", "green")?, 64 << 10, MARKER)
        .with_context(|| cluster.diagnostics())?;
    let after = installed_mtu()?;
    let summary = format!(
        "the transfer took {duration:?}, and the path MTU went from {before:?} to {after:?}"
    );
    println!("{summary}");
    ensure!(
        duration < MAX_DURATION && after == Some(LINE_MTU),
        "{summary}"
    );
    cluster.wait_until_healthy()
}

/// Checks that each of the two nodes has installed its own probe endpoint and that of its peer.
fn check_probe_endpoints(cluster: &Cluster) -> Result<()> {
    for node in [1, 2] {
        let pinned = PinnedBpf::open(cluster.lab.node(node)?.pins())?;
        let endpoints = pinned.context("no data plane")?.maps().endpoints.read()?;
        let vni = Vni::PLAIN_PROBES.get();
        let count = endpoints.keys().filter(|key| key.vni == vni).count();
        ensure!(count == 2, "node {node} has {count} probe endpoints");
    }
    Ok(())
}
