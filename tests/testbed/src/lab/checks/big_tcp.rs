//! Checks BIG TCP: GSO packets larger than 64 KiB, which a container sends after raising its
//! interface's GSO limit.

use std::net::IpAddr;

use anyhow::{Context as _, Result, bail};
use aya::util::KernelVersion;
use rtnetlink::{LinkUnspec, packet_route::link::LinkAttribute};

use super::{MARKER, drop_summary};
use crate::lab::{
    Family, Lab, Netns, command,
    traffic::{TcpLossMeter, transfer},
};

const GSO_MAX_SIZE: u32 = 192 << 10;
/// Less than the payload of one packet above 64 KiB, in bytes.
const MAX_LOSS: u64 = 60_000;
/// The window must allow a packet above 64 KiB. It must also fit into the 256 slots of a veth ring,
/// which drops the rest of a burst if a busy machine defers the receiver.
const TCP_BUFFERS: &str = "4096 307200 307200";
/// Maximum number of transfers to provoke a packet above 64 KiB. A stall of the machine can keep the
/// window of a connection too small.
const MAX_TRANSFERS: usize = 5;

/// Raises the GSO size limit of `eth0` for IPv4 and IPv6. Uses netlink, because Debian 12's `ip`
/// can only set the IPv6 limit.
pub fn allow_big_tcp(netns: &Netns) -> Result<()> {
    let message = LinkUnspec::new_with_name("eth0")
        .append_attribute(LinkAttribute::GsoMaxSize(GSO_MAX_SIZE))
        .append_attribute(LinkAttribute::GsoIpv4MaxSize(GSO_MAX_SIZE))
        .build();
    netns.set_link(message).context("raise the limit of GSO")
}

/// Checks that container `from` sends packets larger than 64 KiB, and that neither the BPF programs
/// nor the hosts drop them for their length.
pub fn big_tcp_passes(lab: &Lab, from: &str, to: &str, network: &str) -> Result<()> {
    let (a, b) = (lab.netns(from)?, lab.netns(to)?);
    allow_big_tcp(a)?;
    // Force large GSO packets, however slow the machine is.
    a.set_sysctl("net/ipv4/tcp_min_tso_segs", "100")?;
    a.set_sysctl("net/ipv4/tcp_congestion_control", "reno")?;
    a.set_sysctl("net/ipv4/tcp_wmem", TCP_BUFFERS)?;
    b.set_sysctl("net/ipv4/tcp_rmem", TCP_BUFFERS)?;
    let table = "table inet big {
        counter sent {}
        chain out { type filter hook postrouting priority 0; meta length > 65536 counter name sent; }
    }\n";
    command::capture_with_input(a.command("nft").args(["-f", "-"]), table)?;
    for family in Family::BOTH {
        // BIG TCP over IPv4 requires Linux 6.3.
        if family == Family::V4 && KernelVersion::current()? < KernelVersion::new(6, 3, 0) {
            continue;
        }
        let to = lab.ip_for_family(to, network, family)?;
        check_transfers(a, b, to).with_context(|| format!("{family:?}: {}", drop_summary(lab)))?;
    }
    Ok(())
}

/// Transfers data until a packet above 64 KiB has been sent. Loss in any transfer counts.
fn check_transfers(a: &Netns, b: &Netns, to: IpAddr) -> Result<()> {
    let meter = TcpLossMeter::start((a, b, to))?;
    for _ in 0..MAX_TRANSFERS {
        transfer(a, b, to, 2 << 20, MARKER)?;
        let sent = a.run("nft", "reset counter inet big sent")?;
        if !sent.contains("packets 0 ") {
            return meter.expect_loss_at_most(MAX_LOSS);
        }
    }
    bail!("no packet above 64 KiB was sent")
}
