//! Reusable connectivity checks between two containers of a network, which must pass on every
//! underlay topology.

mod big_tcp;
pub mod fair_queue;
pub mod foreign_vxlan;
mod frames;
pub mod netfilter;
mod path_mtu;

pub use self::{
    big_tcp::{allow_big_tcp, big_tcp_passes},
    frames::{GROUPS, frames_of_every_length, multicast_is_replicated, send_to_group},
    path_mtu::{bogus_path_mtu_does_not_block_traffic, reduced_path_mtu_is_reported},
};

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};

use crate::lab::{
    Container, Lab,
    addressing::Family,
    eventually,
    traffic::{Ping, Stream, TcpEcho, UdpEcho, transfer},
    wire::{Capture, Direction},
};

/// The plaintext in the payloads of these checks, which a test can search for in a capture.
pub const MARKER: &[u8] = b"<known plaintext of the overlay tests>";

/// Sizes of successive attempts to provoke large TCP packets, in bytes. TCP sizes its packets by
/// the measured rate, which is low on a slow machine.
pub const GROWING_TRANSFERS: [usize; 6] = [256 << 10, 1 << 20, 4 << 20, 4 << 20, 4 << 20, 4 << 20];

/// The amount of traffic that the checks generate.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Size of each TCP transfer, in bytes.
    pub transfer: usize,
    /// Number of simultaneous TCP connections.
    pub flows: usize,
}

impl Load {
    pub const FULL: Self = Self {
        transfer: 2 << 20,
        flows: 200,
    };
    pub const LIGHT: Self = Self {
        transfer: 256 << 10,
        flows: 20,
    };
}

/// Checks that container `to` receives TCP packets larger than the underlay's MTU, which shows that
/// segments are coalesced.
pub fn segments_are_coalesced(lab: &Lab, from: &str, to: &str, network: &str) -> Result<()> {
    let (a, b, ip) = (lab.netns(from)?, lab.netns(to)?, lab.ip(to, network)?);
    let mut sizes = Vec::new();
    loop {
        let inside = Capture::start(b, &["eth0".to_owned()], Direction::Received)?;
        transfer(a, b, ip, GROWING_TRANSFERS[sizes.len()], MARKER)?;
        sizes.push(inside.stop()?.max_frame_len());
        if sizes.last().is_some_and(|size| *size > 3000) {
            return Ok(());
        }
        ensure!(
            sizes.len() < GROWING_TRANSFERS.len(),
            "{sizes:?} bytes at most"
        );
    }
}

/// Checks ping, full-size packets, TCP in both directions, UDP and many simultaneous connections,
/// over each address family of the network.
pub fn traffic(lab: &Lab, from: &str, to: &str, network: &str, load: Load) -> Result<()> {
    for family in Family::BOTH {
        let Ok(target_ip) = lab.ip_for_family(to, network, family) else {
            continue;
        };
        let source_ip = lab.ip_for_family(from, network, family)?;
        traffic_between(lab, (from, source_ip), (to, target_ip), network, load)
            .with_context(|| format!("{from} → {to} in {network}, {family:?} inside"))
            .with_context(|| drop_summary(lab))?;
    }
    Ok(())
}

fn traffic_between(
    lab: &Lab,
    (from, source_ip): (&str, IpAddr),
    (to, target_ip): (&str, IpAddr),
    network: &str,
    load: Load,
) -> Result<()> {
    let (a, b) = (lab.netns(from)?, lab.netns(to)?);
    // The first packet between two nodes may be delayed by neighbour resolution on the underlay.
    eventually(Duration::from_secs(10), || {
        Ping::new(a, target_ip).count(1).expect_no_loss()
    })?;
    Ping::new(a, target_ip).expect_no_loss()?;
    Ping::new(b, source_ip).expect_no_loss()?;

    // Send frames that are shorter than the outer headers.
    for size in [0, 1] {
        Ping::new(a, target_ip)
            .size(size)
            .count(2)
            .expect_no_loss()
            .with_context(|| format!("{size} bytes of payload"))?;
    }

    let mtu = mtu(lab.container(from)?, network)?.min(self::mtu(lab.container(to)?, network)?);
    Ping::new(a, target_ip)
        .packet_size(mtu)
        .count(3)
        .expect_no_loss()?;
    Ping::new(b, source_ip)
        .packet_size(mtu)
        .count(3)
        .expect_no_loss()?;
    // The overlay must pass inner fragments unchanged.
    Ping::new(a, target_ip)
        .size(3 * mtu)
        .count(2)
        .expect_no_loss()
        .context("fragmented inside")?;

    transfer(a, b, target_ip, load.transfer, MARKER).context("TCP")?;
    transfer(b, a, source_ip, load.transfer, MARKER).context("TCP in the reverse direction")?;

    let echo = UdpEcho::start(b, target_ip, 7007)?;
    let stream = Stream::start(a, echo.address, 100, 400, MARKER)?;
    std::thread::sleep(Duration::from_millis(200));
    stream.stop()?.expect_no_loss().context("UDP")?;

    TcpEcho::start(b, target_ip)?
        .check_connections(a, load.flows)
        .context("many TCP connections")
}

/// Checks that a packet larger than the network's MTU gets an ICMP "too big" error with that MTU,
/// even though both ends of the container's veth pair would accept the packet.
pub fn oversized_packet_gets_icmp_error(
    lab: &Lab,
    from: &str,
    to: &str,
    network: &str,
) -> Result<()> {
    let container = lab.container(from)?;
    let interface = &container.attachment(network)?.interface;
    let node = lab.node(container.node)?;
    let mtu = mtu(container, network)?;
    let device = host_device(lab, from, network)?;
    for (netns, device) in [(&container.netns, interface), (&node.netns, &device)] {
        netns.ip(&format!("link set {device} mtu {}", mtu + 300))?;
    }
    for family in Family::BOTH {
        let Ok(target_ip) = lab.ip_for_family(to, network, family) else {
            continue;
        };
        let result = Ping::new(&container.netns, target_ip)
            .packet_size(mtu + 1)
            .count(3)
            .run()?;
        let expected = match family {
            Family::V4 => format!("mtu = {mtu}"),
            Family::V6 => format!("mtu={mtu}"),
        };
        // After the first ICMP error, the container's kernel rejects the packet itself and reports
        // the same MTU.
        ensure!(
            result.received == 0 && result.output.contains(&expected),
            "a packet of {} bytes over {family:?} got no ICMP error with MTU {mtu}: {}",
            mtu + 1,
            result.output
        );
        Ping::new(&container.netns, target_ip)
            .packet_size(mtu)
            .expect_no_loss()?;
    }
    for (netns, device) in [(&container.netns, interface), (&node.netns, &device)] {
        netns.ip(&format!("link set {device} mtu {mtu}"))?;
    }
    Ok(())
}

/// Returns the MTU of a container's interface in `network`.
pub fn mtu(container: &Container, network: &str) -> Result<u32> {
    let interface = &container.attachment(network)?.interface;
    let text = container
        .netns
        .ip(&format!("-o link show dev {interface}"))?;
    text.split_whitespace()
        .skip_while(|word| *word != "mtu")
        .nth(1)
        .and_then(|mtu| mtu.parse().ok())
        .with_context(|| format!("no MTU in `{text}`"))
}

/// Returns the name of the host-side veth peer of a container's interface.
pub fn host_device(lab: &Lab, container: &str, network: &str) -> Result<String> {
    let inside = lab.container(container)?;
    let interface = &inside.attachment(network)?.interface;
    let text = inside.netns.ip(&format!("-o link show dev {interface}"))?;
    // In `2: eth0@if6: …`, the number after `@if` is the index of the veth peer.
    let index = text
        .split("@if")
        .nth(1)
        .and_then(|rest| rest.split(':').next())
        .with_context(|| format!("no peer in `{text}`"))?;
    let node = lab.node(inside.node)?;
    let links = node.netns.ip("-o link show")?;
    links
        .lines()
        .find_map(|line| {
            let rest = line.strip_prefix(&format!("{index}: "))?;
            Some(rest.split(['@', ':']).next()?.to_owned())
        })
        .with_context(|| format!("no device {index} in `{links}`"))
}

/// Returns the drop counters of all nodes, for failure messages.
pub fn drop_summary(lab: &Lab) -> String {
    let lines: Vec<String> = lab.nodes.iter().map(|node| node.drop_summary()).collect();
    lines.join("\n")
}
