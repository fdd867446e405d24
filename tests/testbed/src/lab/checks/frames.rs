//! Checks for non-IP, broadcast and multicast frames, which must pass on every underlay topology.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};

use super::{drop_summary, mtu};
use crate::lab::{Family, Lab, RawSocket, eventually, traffic::UdpSink};

/// Time limit for a frame to arrive, long enough for a busy machine.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Local Experimental EtherType 1 (IEEE 802).
const ETHERTYPE: [u8; 2] = [0x88, 0xb5];

fn frame(to: [u8; 6], from: [u8; 6], length: usize) -> Vec<u8> {
    let payload = (0..length).map(|at| u8::try_from(at % 251).unwrap_or(0));
    [&to[..], &from, &ETHERTYPE]
        .concat()
        .into_iter()
        .chain(payload)
        .collect()
}

/// Checks that frames with an unknown EtherType and various lengths arrive unchanged, from the
/// first container of each pair to the second.
pub fn frames_of_every_length(lab: &Lab, network: &str, pairs: &[(&str, &str)]) -> Result<()> {
    for &(from, to) in pairs {
        let (source_container, target_container) = (lab.container(from)?, lab.container(to)?);
        let (source, destination) = (
            source_container.attachment(network)?,
            target_container.attachment(network)?,
        );
        let sender = RawSocket::open(&source_container.netns, &source.interface)?;
        let receiver = RawSocket::open_receiver(&target_container.netns, &destination.interface)?;
        let full = usize::try_from(mtu(source_container, network)?)?;
        // The lengths cover an empty payload, payloads shorter than the outer headers, the Ethernet
        // minimum and the full MTU.
        for length in [0, 1, 5, 20, 36, 46, 47, 200, full] {
            let sent = frame(destination.mac, source.mac, length);
            sender.send(&sent)?;
            let received = receiver.wait_for(ARRIVAL_TIMEOUT, |frame| {
                frame.get(12..14) == Some(&ETHERTYPE[..])
            })?;
            let received = received.with_context(|| {
                format!(
                    "{from} → {to}: no frame with {length} bytes of payload\n{}",
                    drop_summary(lab)
                )
            })?;
            // Ethernet may pad frames that are shorter than 60 bytes.
            let (frame, padding) = received.split_at(sent.len().min(received.len()));
            ensure!(
                frame == sent
                    && received.len() <= sent.len().max(60)
                    && padding.iter().all(|&byte| byte == 0),
                "{from} → {to}: {length} bytes of payload: {sent:02x?} became {received:02x?}"
            );
        }
    }
    Ok(())
}

/// Sends one datagram from a container to a multicast or broadcast address.
pub fn send_to_group(
    lab: &Lab,
    network: &str,
    from: &str,
    to: IpAddr,
    port: u16,
    payload: &[u8],
) -> Result<()> {
    let container = lab.container(from)?;
    let own = lab.ip_for_family(from, network, Family::from_ip(to))?;
    if to.is_multicast() {
        let family = if to.is_ipv6() { "-6" } else { "-4" };
        let interface = &container.attachment(network)?.interface;
        container.netns.ip(&format!(
            "{family} route replace {to} dev {interface} table local"
        ))?;
    }
    container.netns.enter(|| {
        let socket = UdpSocket::bind((own, 0))?;
        socket.set_broadcast(true)?;
        socket.send_to(payload, (to, port))
    })??;
    Ok(())
}

/// The broadcast address of the lab's first network, and one multicast group per address family.
pub const GROUPS: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(10, 64, 255, 255)),
    IpAddr::V4(Ipv4Addr::new(239, 1, 2, 3)),
    IpAddr::V6(Ipv6Addr::new(0xff15, 0, 0, 0, 0, 0, 0, 1)),
];

/// Checks that each broadcast and multicast datagram from container `from` arrives exactly once at
/// each of `others`.
pub fn multicast_is_replicated(
    lab: &Lab,
    network: &str,
    from: &str,
    others: &[&str],
) -> Result<()> {
    for to in others {
        lab.wait_for_ping(from, to, network)?;
    }
    for (port, group) in (9001..).zip(GROUPS) {
        let groups: &[IpAddr] = if group.is_multicast() { &[group] } else { &[] };
        let sinks: Vec<(&str, UdpSink)> = others
            .iter()
            .map(|&name| {
                Ok((
                    name,
                    UdpSink::start(
                        lab.netns(name)?,
                        port,
                        &lab.container(name)?.attachment(network)?.interface,
                        groups,
                    )?,
                ))
            })
            .collect::<Result<_>>()?;
        send_to_group(lab, network, from, group, port, b"to all")?;
        for (name, sink) in &sinks {
            eventually(ARRIVAL_TIMEOUT, || {
                ensure!(!sink.received().is_empty(), "nothing to {group} at {name}");
                Ok(())
            })
            .with_context(|| drop_summary(lab))?;
        }
        // Allow time for an unwanted duplicate to arrive.
        std::thread::sleep(Duration::from_millis(200));
        for (name, sink) in &sinks {
            let received = sink.received();
            ensure!(received.len() == 1, "{name} got {received:?} for {group}");
            ensure!(received[0].payload == b"to all");
            ensure!(
                received[0].from.ip()
                    == lab.ip_for_family(from, network, Family::from_ip(group))?
            );
        }
    }
    Ok(())
}
