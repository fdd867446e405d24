//! Tests the pairs that have no direct path, and reach each other through a relay.

use std::{net::UdpSocket, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::packet::relay::RelayHeader;
use overlay_tests::{
    cluster::{Cluster, node_name},
    ensure_invariant,
    lab::{
        Family, Nat, NodeSpec, SiteSpec, Spec,
        checks::fair_queue::{FQ_CODEL, FullLink},
        eventually,
    },
};
use serde_json::Value;

use super::fixture::{
    KEEPALIVE_INTERVAL, Pair, TIMEOUT, connect, container, in_site, rotate, run, settle,
    with_nodes, without_loss,
};
use crate::encrypted_cluster::PAYLOAD;

/// Time within which a pair must use a relay, or change to another one.
const DEADLINE: Duration = Duration::from_secs(15);

fn allow_relays(cluster: &Cluster, nodes: &[u32]) -> Result<()> {
    let names = Vec::from_iter(nodes.iter().copied().map(node_name)).join(",");
    cluster
        .overlay(1, &["node", "allow-relay", &names])
        .map(drop)
}

/// Waits until both routes of `pair` have this reason and explanation.
fn wait_for_routes(cluster: &Cluster, pair: Pair, reason: &str, explanation: &str) -> Result<()> {
    eventually(TIMEOUT, || {
        for Pair { from, to, .. } in pair.directions() {
            let route = &cluster.peer(from, to)?["route"];
            let text = route["explanation"].as_str().unwrap_or_default();
            ensure!(
                route["reason"] == reason && text.contains(explanation),
                "node {from}: {route}"
            );
        }
        Ok(())
    })
}

fn check_relayed(cluster: &Cluster, pair: Pair, relay: u32) -> Result<()> {
    pair.wait_for_traffic(cluster, DEADLINE)?;
    wait_for_routes(cluster, pair, "relay", &node_name(relay))?;
    pair.directions()
        .iter()
        .try_for_each(|it| it.transfer(cluster))
}

/// Waits until `node` reports no other problem than its relayed peer.
fn check_status(cluster: &Cluster, node: u32) -> Result<()> {
    let problem = cluster.wait_for_problem(node, "peer_relayed", TIMEOUT)?;
    ensure!(problem["severity"] == "warning", "{problem}");
    eventually(TIMEOUT, || {
        let problems = &cluster.status(node)?["problems"];
        ensure!(
            *problems == Value::from(vec![problem.clone()]),
            "{problems}"
        );
        cluster.overlay(node, &["status"]).map(drop)
    })
}

/// Sends a request to forward from an address that is not the sender's, and checks that the relay,
/// node 1, drops it.
fn check_forged_request_is_dropped(cluster: &Cluster, pair: Pair) -> Result<()> {
    const MARKER: &[u8] = b"not from a member";
    let index = |from, to| {
        anyhow::Ok(
            cluster.peer(from, to)?["index"]
                .as_u64()
                .context("no index")?,
        )
    };
    let (sender, receiver) = (index(pair.to, pair.from)?, index(pair.from, pair.to)?);
    let header = RelayHeader::forward(sender.try_into()?, receiver.try_into()?);
    let relay = cluster.address(1)?;
    let capture = cluster.lab.capture()?;
    cluster.lab.node(4)?.netns.enter(|| {
        UdpSocket::bind("0.0.0.0:0")?.send_to(&[&header.to_bytes(), MARKER].concat(), (relay, 7790))
    })??;
    pair.ping(cluster)?.expect_no_loss()?;
    let seen = capture.stop()?.count_containing(MARKER);
    ensure_invariant!(seen == 1, "the forged datagram is on the wire {seen} times");
    Ok(())
}

/// Nodes 1 and 4 have public addresses, and no endpoint.
#[test]
fn pair_behind_symmetric_nat_uses_relays_until_it_has_a_direct_path() -> Result<()> {
    let symmetric = SiteSpec::new(Nat::Symmetric);
    let nodes = [
        NodeSpec::new(),
        in_site(1, 10),
        in_site(2, 10),
        NodeSpec::new(),
    ];
    run(
        with_nodes(Spec::new().site(symmetric).site(symmetric), nodes),
        |cluster| {
            cluster.form(1, &[])?;
            let pair = connect(cluster, "blue", &[2, 3])?[0];
            let (_, error) = cluster.expect_failure(2, &["node", "allow-relay", "node-2"])?;
            ensure!(error.contains("manager"), "{error}");
            ensure!(pair.ping(cluster)?.count(1).run()?.received == 0);

            let capture = cluster.lab.capture()?;
            allow_relays(cluster, &[1])?;
            check_relayed(cluster, pair, 1)?;
            check_status(cluster, 2)?;
            let trace = cluster.overlay(2, &["trace", &container(2), &container(3)])?;
            ensure!(trace.contains("through the relay at"), "{trace}");
            let sas = cluster.lab.node(1)?.netns.ip("xfrm state")?;
            ensure_invariant!(sas.trim().is_empty(), "the relay has keys");
            without_loss(cluster, &[pair], |cluster| {
                rotate(cluster)?;
                cluster.agent_mut(1)?.kill()?;
                cluster.agent_mut(2)?.kill()?;
                cluster.agent_mut(2)?.start()?;
                thread::sleep(2 * KEEPALIVE_INTERVAL);
                cluster.agent_mut(1)?.start()
            })
            .context("during a rotation, and while the relay's agent is down")?;
            let cleartext = capture.stop()?.count_containing(PAYLOAD);
            ensure_invariant!(cleartext == 0, "the payload is on the wire unencrypted");
            check_forged_request_is_dropped(cluster, pair)?;
            let link = FullLink {
                host: &cluster.lab.node(2)?.netns,
                sender: cluster.lab.netns(&container(2))?,
                receiver: cluster.lab.netns(&container(3))?,
                address: cluster.lab.ip(&container(3), "blue")?,
            };
            link.light_flows_overtake(FQ_CODEL, 1000)?;

            eventually(TIMEOUT, || allow_relays(cluster, &[1, 4]))?;
            // The rule matches the header of a delivery.
            let first = cluster.address(1)?;
            cluster.block_traffic(&format!("ip saddr {first} udp sport 7790 @th,64,24 2"))?;
            check_relayed(cluster, pair, 4)?;

            without_loss(cluster, &[pair], |cluster| {
                cluster.lab.underlay.site(2)?.forward_udp_port(7790, 10)?;
                wait_for_routes(cluster, pair, "nat", "")?;
                thread::sleep(Duration::from_secs(1));
                Ok(())
            })
            .context("during the return to the direct path")?;
            cluster.unblock_traffic()?;
            settle(cluster, &[pair])
        },
    )
}

/// Node 1 is the relay. Nodes 2 and 3 share a LAN with it, and node 4 has only IPv6.
#[test]
fn relay_bridges_a_broken_route_and_two_ip_families() -> Result<()> {
    let nodes = [
        NodeSpec::new().dual(),
        NodeSpec::new(),
        NodeSpec::new(),
        NodeSpec::new().v6(),
    ];
    run(with_nodes(Spec::new(), nodes), |cluster| {
        for node in 1..=4 {
            cluster.agent_mut(node)?.start()?;
        }
        cluster.init(1, &[])?;
        for node in [2, 3] {
            cluster.join(node, 1, "worker")?;
        }
        let manager = cluster.lab.underlay.vtep(1, Family::V6)?;
        cluster.join_at(4, &manager.to_string(), &cluster.token(1, "worker")?)?;
        allow_relays(cluster, &[1])?;
        let pair = connect(cluster, "blue", &[2, 3])?[0];
        settle(cluster, &[pair])?;
        wait_for_routes(cluster, pair, "direct", "")?;

        let blackhole = format!("blackhole {}", cluster.address(3)?);
        cluster
            .lab
            .node(2)?
            .netns
            .ip(&format!("route add {blackhole}"))?;
        check_relayed(cluster, pair, 1)?;
        check_status(cluster, 3)?;
        without_loss(cluster, &[pair], |cluster| {
            cluster
                .lab
                .node(2)?
                .netns
                .ip(&format!("route del {blackhole}"))?;
            wait_for_routes(cluster, pair, "direct", "")?;
            thread::sleep(Duration::from_secs(1));
            Ok(())
        })
        .context("during the return to native ESP")?;
        settle(cluster, &[pair])?;

        let across = connect(cluster, "green", &[2, 4])?[0];
        check_relayed(cluster, across, 1)?;
        check_status(cluster, 4)?;
        cluster.overlay(1, &["node", "allow-relay", "--none"])?;
        eventually(DEADLINE, || {
            ensure!(
                across.ping(cluster)?.count(1).run()?.received == 0,
                "node 1 still relays"
            );
            Ok(())
        })
    })
}
