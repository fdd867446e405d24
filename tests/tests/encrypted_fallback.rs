//! Tests the choice between native ESP and ESP in UDP in a network without NAT.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_paths::traversal::{RouteReason, Transport};
use overlay_tests::{
    cluster::{Cluster, previous_release},
    express_lanes::FullExpressLanes,
    lab::{CONTROL_PORT, Family, NodeSpec, Spec, eventually, traffic::TcpEcho, wire::Esp},
};

use crate::encrypted_nat::fixture::{
    Pair, check_capture, check_guarantees, connect, container, run, settle, wait_for_route,
    with_nodes, without_loss,
};

/// The nftables expression that matches native ESP in IPv4 and IPv6.
const NATIVE_ESP: &str = "meta l4proto esp";
/// Time within which a pair must switch to UDP.
const FALLBACK_DEADLINE: Duration = Duration::from_secs(30);
/// Time allowed for a route to reach the kernel. A node reports the route as soon as it has chosen it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The UDP source port of the first SA lane.
const FIRST_LANE_PORT: u16 = 32768;
const MAX_LANES: u16 = 16;

fn flat_network(family: Family, nodes: usize) -> Spec {
    with_nodes(Spec::new(), vec![NodeSpec::new().family(family); nodes])
}

fn set_transport(cluster: &Cluster, node: u32, transport: &str) -> Result<()> {
    let agent = cluster.agent(node)?;
    agent.configure_data_plane("transport", &format!("\"{transport}\""))
}

/// Waits until one node reaches another with `transport`, for one of the given reasons.
fn wait_for_transport(
    cluster: &Cluster,
    nodes: (u32, u32),
    transport: Transport,
    reasons: &[RouteReason],
) -> Result<()> {
    let expectation = format!("{transport:?} because of {reasons:?}");
    wait_for_route(cluster, nodes, &expectation, |route| {
        route.transport == transport && reasons.contains(&route.reason)
    })
    .map(drop)
}

fn wait_for_native_esp(cluster: &Cluster) -> Result<()> {
    for nodes in [(1, 2), (2, 1)] {
        wait_for_transport(cluster, nodes, Transport::Esp, &[RouteReason::Direct])?;
    }
    Ok(())
}

/// Waits until both nodes use UDP. The node that detects the fault first may request UDP from the
/// other node.
fn wait_for_fallback(cluster: &Cluster) -> Result<()> {
    let reasons = [RouteReason::EspBlocked, RouteReason::PeerRequest];
    for nodes in [(1, 2), (2, 1)] {
        wait_for_transport(cluster, nodes, Transport::Udp, &reasons)?;
    }
    Ok(())
}

/// Opens short TCP connections and a long one, which use different SA lanes. Returns the ESP packets of the sender.
fn send_many_flows(cluster: &Cluster, pair: Pair) -> Result<Vec<Esp>> {
    let lab = &cluster.lab;
    let ends = (cluster.address(pair.from)?, cluster.address(pair.to)?);
    // On a busy machine, even the long connection is light enough for the express lane.
    let _heavy_flows = FullExpressLanes::between(lab, (pair.from, ends.0), (pair.to, ends.1))?;
    let echo = TcpEcho::start(lab.netns(&container(pair.to))?, pair.destination(cluster)?)?;
    let capture = lab.capture()?;
    echo.check_connections(lab.netns(&container(pair.from))?, 32)?;
    let (from, to) = (
        lab.netns(&container(pair.from))?,
        lab.netns(&container(pair.to))?,
    );
    overlay_tests::lab::traffic::transfer(
        from,
        to,
        pair.destination(cluster)?,
        256 << 10,
        b"long",
    )?;
    let wire = capture.stop()?;
    let sent: Vec<Esp> = wire
        .esp_headers()
        .filter(|esp| (esp.source, esp.destination) == ends)
        .collect();
    ensure!(
        sent.len() >= 64,
        "{pair:?} sent too little ESP: {}",
        wire.summary()
    );
    Ok(sent)
}

/// Checks that the pair's traffic is native ESP in both directions.
fn check_wire_is_native(cluster: &Cluster, pair: Pair) -> Result<()> {
    for pair in pair.directions() {
        eventually(APPLY_TIMEOUT, || {
            let sent = send_many_flows(cluster, pair)?;
            let in_udp = sent.iter().find(|esp| esp.udp_source_port.is_some());
            ensure!(in_udp.is_none(), "{pair:?} sent {in_udp:?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Checks that the pair's traffic is ESP in UDP in both directions, from several source ports.
fn check_wire_is_udp(cluster: &Cluster, pair: Pair) -> Result<()> {
    for pair in pair.directions() {
        let nodes = (pair.from, pair.to);
        wait_for_route(cluster, nodes, "a port per lane", |it| it.spreads_lanes)?;
        eventually(APPLY_TIMEOUT, || {
            let sent = send_many_flows(cluster, pair)?;
            // A node that has fallen back still sends occasional probes in native ESP.
            let native = sent.iter().filter(|esp| esp.udp_source_port.is_none());
            let native = native.count();
            ensure!(native <= 4, "{pair:?} sent {native} packets of native ESP");
            let ports: BTreeSet<(u16, u16)> = sent
                .iter()
                .filter_map(|esp| esp.udp_source_port.zip(esp.udp_destination_port))
                .collect();
            let lane_ports = FIRST_LANE_PORT..FIRST_LANE_PORT + MAX_LANES;
            let lanes = ports.iter().filter(|(port, _)| lane_ports.contains(port));
            ensure!(
                lanes.count() > 1 && ports.iter().all(|(_, port)| *port == CONTROL_PORT),
                "{pair:?} used the source and destination ports {ports:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns the epoch and the key slot in which each of the two nodes sends.
fn keys_in_use(cluster: &Cluster) -> Result<Vec<(u64, u64)>> {
    let key = |(from, to)| {
        let peer = cluster.peer(from, to)?;
        let key = peer["epoch"].as_u64().zip(peer["slot"].as_u64());
        key.with_context(|| format!("node {from} has no key: {peer}"))
    };
    [(1, 2), (2, 1)].into_iter().map(key).collect()
}

fn check_fallback_and_return(family: Family) -> Result<()> {
    run(flat_network(family, 2), |cluster| {
        cluster.form(1, &[])?;
        let pair = connect(cluster, "blue", &[1, 2])?[0];
        settle(cluster, &[pair])?;
        wait_for_native_esp(cluster)?;
        // One capture covers both switches, so it shows a nonce that both transports use.
        let capture = cluster.lab.capture()?;
        check_wire_is_native(cluster, pair)?;
        let keys = keys_in_use(cluster)?;

        cluster.block_traffic(NATIVE_ESP)?;
        pair.wait_for_traffic(cluster, FALLBACK_DEADLINE)?;
        wait_for_fallback(cluster)?;
        check_wire_is_udp(cluster, pair)?;
        pair.transfer(cluster)?;
        settle(cluster, &[pair])?;

        without_loss(cluster, &[pair], |cluster| {
            cluster.unblock_traffic()?;
            wait_for_native_esp(cluster)
        })
        .context("during the return to native ESP")?;
        check_wire_is_native(cluster, pair)?;
        let now = keys_in_use(cluster)?;
        ensure!(now == keys, "the keys changed from {keys:?} to {now:?}");
        check_capture(cluster, &capture.stop()?)
    })
}

#[test]
fn blocked_esp_falls_back_to_udp_and_returns_over_ipv4() -> Result<()> {
    check_fallback_and_return(Family::V4)
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_fallback --long`"]
fn blocked_esp_falls_back_to_udp_and_returns_over_ipv6() -> Result<()> {
    check_fallback_and_return(Family::V6)
}

fn check_guarantees_in_udp(family: Family) -> Result<()> {
    run(flat_network(family, 2), |cluster| {
        cluster.block_traffic(NATIVE_ESP)?;
        cluster.form(1, &[])?;
        let pair = connect(cluster, "blue", &[1, 2])?[0];
        pair.wait_for_traffic(cluster, FALLBACK_DEADLINE)?;
        wait_for_fallback(cluster)?;
        check_guarantees(cluster, &[pair], &[2, 1])?;
        check_wire_is_udp(cluster, pair)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_fallback --long`"]
fn rotation_and_restarts_in_udp_lose_no_packets_over_ipv4() -> Result<()> {
    check_guarantees_in_udp(Family::V4)
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_fallback --long`"]
fn rotation_and_restarts_in_udp_lose_no_packets_over_ipv6() -> Result<()> {
    check_guarantees_in_udp(Family::V6)
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_fallback --long`"]
fn reload_forces_udp_in_both_directions_and_reverts_without_loss() -> Result<()> {
    run(flat_network(Family::V4, 2), |cluster| {
        cluster.form(1, &[])?;
        let pair = connect(cluster, "blue", &[1, 2])?[0];
        settle(cluster, &[pair])?;
        let capture = cluster.lab.capture()?;
        without_loss(cluster, &[pair], |cluster| {
            set_transport(cluster, 1, "udp")?;
            wait_for_transport(cluster, (1, 2), Transport::Udp, &[RouteReason::Forced])?;
            wait_for_transport(cluster, (2, 1), Transport::Udp, &[RouteReason::PeerRequest])?;
            check_wire_is_udp(cluster, pair)?;
            set_transport(cluster, 1, "auto")?;
            wait_for_native_esp(cluster)?;
            check_wire_is_native(cluster, pair)
        })?;
        check_capture(cluster, &capture.stop()?)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_fallback --long`"]
fn reload_forces_esp_so_that_blocked_esp_is_reported() -> Result<()> {
    run(flat_network(Family::V4, 2), |cluster| {
        cluster.form(1, &[])?;
        let pair = connect(cluster, "blue", &[1, 2])?[0];
        settle(cluster, &[pair])?;
        set_transport(cluster, 1, "esp")?;
        set_transport(cluster, 2, "esp")?;
        let capture = cluster.lab.capture()?;
        cluster.assert_blocked_path_is_reported(
            "encrypted",
            &[NATIVE_ESP],
            "IP protocol 50",
            || {
                let ping = pair.ping(cluster)?.run()?;
                ensure!(ping.received == 0, "traffic passes: {}", ping.output);
                Ok(())
            },
        )?;
        pair.transfer(cluster)?;
        let wire = capture.stop()?;
        let in_udp = wire.esp_headers().find(|esp| esp.udp_source_port.is_some());
        ensure!(in_udp.is_none(), "a node sent {in_udp:?}");
        check_capture(cluster, &wire)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_fallback --long`"]
fn peer_of_the_previous_release_follows_when_udp_is_forced() -> Result<()> {
    let previous = previous_release().context(
        "OVERLAY_PREVIOUS_BIN is not set: run `cargo xtask test encrypted_fallback --long`",
    )?;
    run(flat_network(Family::V4, 3), |cluster| {
        cluster.agent_mut(3)?.set_release(previous);
        set_transport(cluster, 1, "udp")?;
        cluster.form(1, &[])?;
        let pairs = connect(cluster, "blue", &[1, 2, 3])?;
        for peer in [2, 3] {
            wait_for_transport(cluster, (1, peer), Transport::Udp, &[RouteReason::Forced])?;
        }
        check_guarantees(cluster, &pairs, &[3, 1])?;
        for pair in pairs {
            match pair.from == 1 || pair.to == 1 {
                true => check_wire_is_udp(cluster, pair)?,
                false => check_wire_is_native(cluster, pair)?,
            }
        }
        Ok(())
    })
}
