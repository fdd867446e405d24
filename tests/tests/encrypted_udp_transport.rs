//! Tests ESP in UDP on a real kernel. The BPF programs write the UDP header before the kernel
//! appends the ESP trailer, and only GSO packets take a detour for it.

use std::{net::UdpSocket, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_syscalls::packet_socket::set_receive_buffer;
use overlay_tests::lab::{
    CONTROL_PORT, Counters, Family, Lab, NetworkSpec, NodeSpec, Spec, set_option,
};

const NETWORK: &str = "blue";
const SEGMENT_BYTES: usize = 1000;

#[test]
fn datagrams_in_esp_in_udp_keep_their_length_and_order() -> Result<()> {
    for family in Family::BOTH {
        let lab = start(Spec::new().cabled(), family)?;
        for (from, to) in [("a", "b"), ("b", "a")] {
            let context = || format!("{family:?}, from {from}");
            let (sender, receiver) = connect(&lab, from, to)?;
            check_lengths(&lab, &sender, &receiver).with_context(context)?;
            // The qdisc releases all packets at once, so they are in the host's queue together.
            let hold = "qdisc add dev eth0 root netem delay 1ms slot 300ms 300ms";
            lab.netns(from)?.run("tc", hold)?;
            check_order(&sender, &receiver).with_context(context)?;
            lab.netns(from)?.run("tc", "qdisc del dev eth0 root")?;
        }
    }
    Ok(())
}

/// Starts two nodes that send ESP in UDP. The first receives it in TC, and the second in XDP.
pub fn start(spec: Spec, family: Family) -> Result<Lab> {
    let node = |name| NodeSpec::new().family(family).container(name, &[NETWORK]);
    let network = NetworkSpec::encrypted(NETWORK, 4096).mtu(1300);
    let spec = spec.lanes(8).network(network);
    let mut lab = Lab::new(spec.node(node("a")).node(node("b")))?;
    for (node, xdp) in lab.nodes.iter_mut().zip(["off", "native"]) {
        node.desired.settings.insert("xdp".into(), xdp.into());
        node.desired.udp_port = Some(CONTROL_PORT);
        for peer in &mut node.desired.peers {
            peer.udp_address = Some((peer.vtep, CONTROL_PORT).into());
        }
    }
    lab.apply()?;
    lab.wait_for_ping("a", "b", NETWORK)?;
    Ok(lab)
}

fn connect(lab: &Lab, from: &str, to: &str) -> Result<(UdpSocket, UdpSocket)> {
    let bind = |name| {
        let ip = lab.ip(name, NETWORK)?;
        anyhow::Ok(lab.netns(name)?.enter(|| UdpSocket::bind((ip, 0)))??)
    };
    let (sender, receiver) = (bind(from)?, bind(to)?);
    sender.connect(receiver.local_addr()?)?;
    receiver.set_read_timeout(Some(Duration::from_secs(20)))?;
    set_receive_buffer(&receiver, 4 << 20)?;
    Ok((sender, receiver))
}

/// Sends datagrams that need each amount of ESP padding. The receiving node drops a packet whose
/// UDP length is wrong.
fn check_lengths(lab: &Lab, sender: &UdpSocket, receiver: &UdpSocket) -> Result<()> {
    let detours = || {
        let count = |node| Counters::read(&lab.node(node)?.netns)?.detour_packets();
        anyhow::Ok(count(1)? + count(2)?)
    };
    // The first single datagram after a GSO packet may still take the detour.
    let (before, allowed) = (detours()?, 4);
    for length in (0..8).chain(1200..1208) {
        sender.send(&vec![7; length])?;
        let received = receiver.recv(&mut [0; 2000]);
        ensure!(received.ok() == Some(length), "{length} bytes were lost");
    }
    let taken = detours()? - before;
    ensure!(taken <= allowed, "{taken} packets took the detour");
    Ok(())
}

/// Alternates between GSO packets and single datagrams, whose bytes hold their position.
fn check_order(sender: &UdpSocket, receiver: &UdpSocket) -> Result<()> {
    let segment = libc::c_int::try_from(SEGMENT_BYTES)?;
    set_option(sender, libc::SOL_UDP, libc::UDP_SEGMENT, segment)?;
    let mut sent = 0_u8;
    for segments in [5, 1, 1, 3, 1, 8, 8, 1] {
        let positions = sent..sent + segments;
        sender.send(&Vec::from_iter(
            positions.flat_map(|it| [it; SEGMENT_BYTES]),
        ))?;
        sent += segments;
    }
    let mut order = Vec::new();
    for _ in 0..sent {
        let mut datagram = [0; SEGMENT_BYTES];
        receiver
            .recv(&mut datagram)
            .context("a datagram was lost")?;
        order.push(datagram[0]);
    }
    ensure!(order.is_sorted(), "the datagrams arrived as {order:?}");
    Ok(())
}
