//! What must hold for frames that are not addressed to one IP address, however their nodes are
//! connected.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};

use super::{drop_summary, mtu};
use crate::lab::{Family, Lab, RawSocket, eventually, traffic::UdpSink};

/// How late a frame may be on a busy machine.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Local experimental Ethertype 1 (IEEE 802).
const ETHERTYPE: [u8; 2] = [0x88, 0xb5];

fn frame(to: [u8; 6], from: [u8; 6], length: usize) -> Vec<u8> {
    let payload = (0..length).map(|at| u8::try_from(at % 251).unwrap_or(0));
    [&to[..], &from, &ETHERTYPE]
        .concat()
        .into_iter()
        .chain(payload)
        .collect()
}

/// Sends frames of an Ethertype that no kernel knows, of every length, from the first of each pair to
/// the second.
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
        // Without payload, shorter than any outer header, as short as a wire allows, and full.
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
            // Ethernet pads what is shorter than 60 bytes.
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

/// Sends one datagram from a container to a group or broadcast address.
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

/// Broadcast of the first network, and a group of each family.
pub const GROUPS: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(10, 64, 255, 255)),
    IpAddr::V4(Ipv4Addr::new(239, 1, 2, 3)),
    IpAddr::V6(Ipv6Addr::new(0xff15, 0, 0, 0, 0, 0, 0, 1)),
];

/// What a container sends to all, or to a group, arrives once at every other container.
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
        // Time for a second copy that must not come.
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
