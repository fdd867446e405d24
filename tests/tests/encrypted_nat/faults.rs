//! Tests a WAN that drops long packets, a host on the WAN that replays or forges datagrams, a site
//! that is cut off, and the loss of kernel state on a path through NAT.

use std::{net::IpAddr, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::Cluster,
    ensure_invariant,
    hostile::{faults, maps},
    lab::{Bystander, Nat, Node, eventually, wire::UdpDatagram},
};

use super::fixture::{
    KEEPALIVE_INTERVAL, TIMEOUT, check_capture, check_guarantees, connect, container,
    public_node_and_sites, run, settle, wait_for_nat_routes, without_loss,
};

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn mtu_of_a_path_that_silently_drops_long_packets_is_found_for_that_path_only() -> Result<()> {
    /// The longest UDP packet that passes between nodes 1 and 2, including its IP header.
    const HOLE: u64 = 1400;
    /// Bytes that VXLAN and ESP in UDP add over IPv4.
    const OVERHEAD: u64 = 92;
    let spec = public_node_and_sites(&[Nat::PortPreserving, Nat::PortPreserving]);
    run(spec, |cluster| {
        let ends = format!(
            "{{ {}, {} }}",
            cluster.address(1)?,
            cluster.address_seen_by(1, 2)?
        );
        cluster.block_traffic(&format!(
            "ip saddr {ends} ip daddr {ends} ip protocol udp ip length > {HOLE}"
        ))?;
        cluster.form(1, &[])?;
        let narrow = connect(cluster, "narrow", &[1, 2])?[0];
        let wide = connect(cluster, "wide", &[1, 3])?[0];
        wait_for_nat_routes(cluster, &[narrow, wide])?;
        for (pair, limit) in [(narrow, HOLE - OVERHEAD), (wide, 1500 - OVERHEAD)] {
            for pair in pair.directions() {
                let mtu = eventually(TIMEOUT, || {
                    let path = cluster.probed_path(pair.from, pair.to, "encrypted")?;
                    let mtu = path["mtu"].as_u64().unwrap_or(0);
                    ensure!(
                        (limit - 16..=limit).contains(&mtu),
                        "{pair:?} carries {limit} bytes, but the node reports {path}"
                    );
                    Ok(u32::try_from(mtu)?)
                })?;
                // The result reaches the kernel shortly after it is reported.
                eventually(TIMEOUT, || {
                    let sender = cluster.lab.netns(&container(pair.from))?;
                    sender.ip("route flush cache")?;
                    pair.ping(cluster)?.packet_size(mtu).expect_no_loss()
                })?;
            }
        }
        check_guarantees(cluster, &[narrow, wide], &[2]).map(drop)
    })
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn replayed_and_forged_datagrams_from_another_address_do_not_move_the_route() -> Result<()> {
    run(public_node_and_sites(&[Nat::Symmetric]), |cluster| {
        cluster.form(1, &[])?;
        let pairs = connect(cluster, "blue", &[1, 2])?;
        wait_for_nat_routes(cluster, &pairs)?;
        settle(cluster, &pairs)?;
        let bystander = Bystander::new(&cluster.lab.underlay)?;
        let (manager, route) = (cluster.address(1)?, cluster.route(1, 2)?);

        let recording = cluster.lab.capture()?;
        pairs[0].ping(cluster)?.expect_no_loss()?;
        thread::sleep(2 * KEEPALIVE_INTERVAL);
        let recording = recording.stop()?;
        let originals: Vec<UdpDatagram<'_>> = recording
            .frames()
            .filter_map(|frame| UdpDatagram::parse(frame.bytes))
            .filter(|datagram| IpAddr::V4(*datagram.destination.ip()) == manager)
            .collect();
        let has = |start: &[u8]| originals.iter().any(|it| it.payload.starts_with(start));
        ensure!(
            has(&[0; 4]) && has(&[1]) && originals.iter().any(|it| !it.has_checksum),
            "the recording lacks a route probe, gossip or ESP: {}",
            recording.summary()
        );

        let capture = cluster.lab.capture()?;
        without_loss(cluster, &pairs, |cluster| {
            for original in &originals {
                bystander.send(original)?;
                // Change a byte in the header, in the middle and in the authentication tag.
                let len = original.payload.len();
                for at in [5, len / 2, len - 1].into_iter().filter(|at| *at < len) {
                    let mut forged = original.payload.to_vec();
                    forged[at] ^= 0x40;
                    bystander.send(&UdpDatagram {
                        payload: &forged,
                        ..*original
                    })?;
                }
                thread::sleep(Duration::from_millis(20));
                let now = cluster.route(1, 2)?;
                ensure_invariant!(
                    now.address == route.address,
                    "{original:?} changed the route from {route:?} to {now:?}"
                );
            }
            thread::sleep(KEEPALIVE_INTERVAL);
            Ok(())
        })?;
        // A restarted agent must not restore an address that it saw only in a copy.
        check_guarantees(cluster, &pairs, &[1])?;
        let wire = capture.stop()?;
        let mut sent = wire.esp_headers();
        let diverted = sent.find(|esp| esp.destination == Bystander::ADDRESS);
        ensure_invariant!(diverted.is_none(), "the bystander received {diverted:?}");
        check_capture(cluster, &wire)?;

        cluster.lab.underlay.site(1)?.set_offline(true)?;
        check_cut_is_reported(cluster, 1, 2)?;
        check_cut_is_reported(cluster, 2, 1)?;
        // The new agent has never heard from another node.
        cluster.agent_mut(2)?.kill()?;
        cluster.agent_mut(2)?.start()?;
        check_cut_is_reported(cluster, 2, 1)?;
        cluster.lab.underlay.site(1)?.set_offline(false)?;
        settle(cluster, &pairs)
    })
}

/// Waits until `overlay status` on `node` reports `peer` at its public address, and blames no
/// firewall.
fn check_cut_is_reported(cluster: &Cluster, node: u32, peer: u32) -> Result<()> {
    let problem = cluster
        .wait_for_problem(node, "node_unreachable", TIMEOUT)?
        .to_string();
    let tried = format!("node-{peer} at {}:", cluster.address_seen_by(node, peer)?);
    ensure!(problem.contains(&tried), "{problem}");
    let (code, _) = cluster.expect_failure(node, &["status"])?;
    let problems = cluster.status(node)?["problems"].to_string();
    ensure!(
        code == 1 && !problems.contains("firewall") && !problems.contains("but not on"),
        "node {node} exits with status {code}: {problems}"
    );
    Ok(())
}

#[test]
#[ignore = "takes about a minute: `cargo xtask test encrypted_nat --long`"]
fn each_barrier_alone_stops_cleartext_on_a_path_through_nat() -> Result<()> {
    type Fault = fn(&Node) -> Result<()>;
    let cases: [(&str, &[Fault], bool); 6] = [
        ("udp_paths", &[|node| maps::clear(node, "udp_paths")], false),
        (
            "ovl-hop",
            &[|node| faults::delete_device(node, "ovl-hop")],
            false,
        ),
        ("underlay_audit", &[faults::detach_audit], false),
        ("all policies", &[faults::flush_policies], false),
        (
            "underlay_audit and the encryption policies",
            &[faults::delete_allow_policies, faults::detach_audit],
            false,
        ),
        // This case shows that the capture sees cleartext.
        (
            "both barriers",
            &[faults::flush_policies, faults::detach_audit],
            true,
        ),
    ];
    run(public_node_and_sites(&[Nat::Symmetric]), |cluster| {
        cluster.form(1, &[])?;
        let pairs = connect(cluster, "blue", &[1, 2])?;
        wait_for_nat_routes(cluster, &pairs)?;
        settle(cluster, &pairs)?;
        let (_echo, stream) = cluster.start_stream("c2", "c1", "blue")?;
        for (removed, faults, leaks) in cases {
            // The agent would otherwise repair the damage before a packet meets it.
            cluster.agent(2)?.set_paused(true)?;
            let capture = cluster.lab.underlay.site(1)?.capture_host(10)?;
            for fault in faults {
                fault(cluster.lab.node(2)?)?;
            }
            thread::sleep(Duration::from_millis(1500));
            cluster.agent(2)?.set_paused(false)?;
            settle(cluster, &pairs).with_context(|| format!("{removed} was not repaired"))?;
            let wire = capture.stop()?;
            wire.check_complete()?;
            let cleartext = wire.count_containing(b"numbered");
            ensure_invariant!(
                (cleartext > 0) == leaks && wire.repeated_nonces_across_nat().is_empty(),
                "{cleartext} cleartext frames without {removed}: {}",
                wire.summary()
            );
        }
        stream.stop().map(drop)
    })
}
