//! Tests that a fair queue reorders the packets of an SA only on the express lane. A receiver drops the
//! packets that fall behind its replay window.

use std::{collections::BTreeMap, net::UdpSocket, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_syscalls::packet_socket::set_receive_buffer;
use overlay_tests::lab::{
    CONTROL_PORT, Family, Lab, NetworkSpec, NodeSpec, Spec, WIRE,
    checks::fair_queue::{FQ, FQ_CODEL, FullLink, set_rate},
    eventually,
    wire::{Capture, Direction},
};

const TIMEOUT: Duration = Duration::from_secs(20);
/// The packets of the busy connection. `fq` queues at most 100 per flow.
const BACKLOG: usize = 60;
const QUIET_CONNECTIONS: usize = 24;

#[test]
fn fair_queues_keep_the_packets_of_each_sa_in_order() -> Result<()> {
    for family in Family::BOTH {
        let node = |name| NodeSpec::new().family(family).container(name, &["blue"]);
        let spec = Spec::new()
            .lanes(2)
            .network(NetworkSpec::encrypted("blue", 4096));
        let lab = Lab::up(spec.node(node("a")).node(node("b")))?;
        eventually(TIMEOUT, || {
            lab.ping("a", "b", "blue")?.count(1).expect_no_loss()
        })?;
        let host = &lab.node(1)?.netns;
        let sas = host.ip("xfrm state list nokeys")?;
        ensure!(sas.matches("replay_window 4096").count() == 2, "{sas}");
        set_rate(host, "1gbit")?;
        for qdisc in [
            "handle 8: fq_codel target 60s interval 120s",
            "handle 9: fq",
        ] {
            host.run(
                "tc",
                &format!("qdisc replace dev {WIRE} parent 7:1 {qdisc}"),
            )?;
            check_order(&lab).with_context(|| format!("{family:?}, {qdisc}"))?;
        }
    }
    Ok(())
}

#[test]
fn light_flows_overtake_a_backlog_without_replay_drops() -> Result<()> {
    for family in Family::BOTH {
        let node = |name| NodeSpec::new().family(family).container(name, &["blue"]);
        let spec = Spec::new()
            .lanes(4)
            .network(NetworkSpec::encrypted("blue", 4096));
        let mut lab = Lab::up(spec.node(node("a")).node(node("b")))?;
        let check = |lab: &Lab, qdisc, backlog| {
            lab.wait_for_ping("a", "b", "blue")?;
            let link = FullLink {
                host: &lab.node(1)?.netns,
                sender: lab.netns("a")?,
                receiver: lab.netns("b")?,
                address: lab.ip("b", "blue")?,
            };
            link.light_flows_overtake(qdisc, backlog)
        };
        // The longer backlog exceeds the replay window.
        let (native, in_udp) = match family {
            Family::V4 => ((FQ_CODEL, 5000), (FQ, 1000)),
            Family::V6 => ((FQ, 1000), (FQ_CODEL, 1000)),
        };
        check(&lab, native.0, native.1).with_context(|| format!("{family:?}"))?;
        for node in &mut lab.nodes {
            node.desired.udp_port = Some(CONTROL_PORT);
            for peer in &mut node.desired.peers {
                peer.udp_address = Some((peer.vtep, CONTROL_PORT).into());
            }
        }
        lab.apply()?;
        check(&lab, in_udp.0, in_udp.1).with_context(|| format!("{family:?} in UDP"))?;
    }
    Ok(())
}

/// Builds a backlog with one connection, and then sends one packet on each quiet connection.
fn check_order(lab: &Lab) -> Result<()> {
    let (node, to) = (lab.node(1)?, lab.ip("b", "blue")?);
    let receiver = lab.netns("b")?.enter(|| UdpSocket::bind((to, 0)))??;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    set_receive_buffer(&receiver, 4 << 20)?;
    // The link almost stops, so that a slow machine builds a backlog too.
    set_rate(&node.netns, "16kbit")?;
    let capture = Capture::start(&node.netns, &[WIRE.to_owned()], Direction::Both)?;
    lab.netns("a")?.enter(|| {
        for packets in [BACKLOG].into_iter().chain([1; QUIET_CONNECTIONS]) {
            let socket = UdpSocket::bind((Family::from_ip(to).unspecified(), 0))?;
            socket.connect(receiver.local_addr()?)?;
            for _ in 0..packets {
                socket.send(&[0; 800])?;
            }
        }
        anyhow::Ok(())
    })??;
    set_rate(&node.netns, "1gbit")?;
    for _ in 0..BACKLOG + QUIET_CONNECTIONS {
        receiver.recv(&mut [0; 800]).context("a packet was lost")?;
    }
    let wire = capture.stop()?;
    let mut sent: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for esp in wire.check_complete()?.esp_headers() {
        if esp.source == node.desired.vteps[0] {
            sent.entry(esp.spi).or_default().push(esp.sequence);
        }
    }
    let is_ordered = sent.values().all(|sequences| sequences.is_sorted());
    ensure!(
        sent.len() == 2 && is_ordered,
        "sequence numbers by SPI: {sent:?}"
    );
    Ok(())
}
