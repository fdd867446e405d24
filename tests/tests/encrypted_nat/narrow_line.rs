//! Tests TCP across a line that silently drops long packets: the join of a node, and transfers
//! between containers that receive no ICMP errors.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::Cluster,
    lab::{Nat, eventually},
};
use serde_json::Value;

use super::fixture::{
    Pair, TIMEOUT, check_capture, connect, container, public_node_and_sites, run,
};

/// Bytes that VXLAN and ESP in UDP add over IPv4.
const OVERHEAD: u64 = 92;
/// Time limit for noticing that the line has shrunk. It is shorter than the interval at which idle
/// paths are checked, and leaves room for a busy machine.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn tcp_needs_no_icmp_on_a_new_a_shrunken_and_a_remembered_path() -> Result<()> {
    run(public_node_and_sites(&[Nat::PortPreserving]), |cluster| {
        // GRO would merge TCP segments before the line checks their length.
        let underlay = &cluster.lab.underlay;
        for port in underlay.ports() {
            let arguments = format!("-K {port} gro off");
            underlay.netns.run("ethtool", &arguments)?;
        }
        drop_packets_above(cluster, 1492)?;
        cluster.form(1, &[]).context("the join across the line")?;
        let pair = connect(cluster, "blue", &[1, 2])?[0];
        for node in [1, 2] {
            let netns = cluster.lab.netns(&container(node))?;
            for command in [
                "add table ip errors",
                "add chain ip errors input { type filter hook input priority 0 ; }",
                "add rule ip errors input icmp type destination-unreachable drop",
            ] {
                netns.run("nft", command)?;
            }
        }
        pair.wait_for_traffic(cluster, TIMEOUT)?;
        transfer_both_ways(cluster, pair).context("on the new path")?;
        wait_for_limit(cluster, pair, 1492)?;

        // This line is too narrow for the size at which a new path starts.
        cluster.unblock_traffic()?;
        drop_packets_above(cluster, 1340)?;
        wait_for_limit(cluster, pair, 1340)?;
        transfer_both_ways(cluster, pair).context("on the shrunken path")?;

        let file = cluster.agent(1)?.state_dir().join("cluster/path-mtus.json");
        eventually(TIMEOUT, || {
            let stored: Value = serde_json::from_slice(&fs::read(&file)?)?;
            let limit = stored[0]["limit"].as_u64();
            ensure!(limit.is_some_and(|it| it + OVERHEAD <= 1340), "{stored}");
            Ok(())
        })?;
        let capture = cluster.lab.capture()?;
        cluster.agent_mut(1)?.kill()?;
        cluster.agent_mut(1)?.start()?;
        eventually(TIMEOUT, || cluster.probed_path(1, 2, "encrypted"))?;
        check_limit(cluster, 1, 1340).context("after a restart")?;
        pair.wait_for_traffic(cluster, TIMEOUT)?;
        transfer_both_ways(cluster, pair).context("after a restart")?;
        check_capture(cluster, &capture.stop()?)
    })
}

fn drop_packets_above(cluster: &Cluster, line: u64) -> Result<()> {
    cluster.block_traffic(&format!("ip length > {line}"))
}

fn transfer_both_ways(cluster: &Cluster, pair: Pair) -> Result<()> {
    (pair.directions().into_iter()).try_for_each(|it| it.transfer(cluster))
}

/// Sends large packets until both nodes have installed the MTU of the line.
fn wait_for_limit(cluster: &Cluster, pair: Pair, line: u64) -> Result<()> {
    eventually(SHRINK_TIMEOUT, || {
        for pair in pair.directions() {
            if check_limit(cluster, pair.from, line).is_err() {
                pair.ping(cluster)?.packet_size(1400).count(1).run()?;
            }
        }
        check_limit(cluster, 1, line).and(check_limit(cluster, 2, line))
    })
}

/// Checks that the map `peers` of `node` has the MTU of the line, within the search's precision.
fn check_limit(cluster: &Cluster, node: u32, line: u64) -> Result<()> {
    let peers: Value = serde_json::from_str(&cluster.agent(node)?.get_ok("/v1/peers")?)?;
    let with_udp_header = peers[0]["path_mtu"].as_u64().unwrap_or(0) + 8;
    ensure!(
        (line - 8..=line).contains(&with_udp_header),
        "the line carries {line} bytes, but node {node} has {peers}"
    );
    Ok(())
}
