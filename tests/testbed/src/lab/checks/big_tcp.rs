//! Checks BIG TCP: GSO packets larger than 64 KiB, which a container sends after raising its
//! interface's GSO limit.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use aya::util::KernelVersion;
use rtnetlink::{LinkUnspec, packet_route::link::LinkAttribute};

use super::{MARKER, drop_summary};
use crate::lab::{Counters, Family, Lab, Netns, command, traffic::transfer};

const GSO_MAX_SIZE: u32 = 192 << 10;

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
    a.set_sysctl("net/ipv4/tcp_wmem", "4096 1048576 1048576")?;
    b.set_sysctl("net/ipv4/tcp_rmem", "4096 1048576 1048576")?;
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
        // Try up to three times, because a stall of the machine shrinks TCP's window.
        let passes = || check_transfer(a, b, to);
        passes()
            .or_else(|_| passes())
            .or_else(|_| passes())
            .with_context(|| format!("{family:?}: {}", drop_summary(lab)))?;
    }
    Ok(())
}

fn check_transfer(a: &Netns, b: &Netns, to: IpAddr) -> Result<()> {
    let before = Counters::read(a)?.get("Tcp RetransSegs")?;
    transfer(a, b, to, 2 << 20, MARKER)?;
    let sent = a.run("nft", "reset counter inet big sent")?;
    ensure!(
        !sent.contains("packets 0 "),
        "no packet above 64 KiB was sent"
    );
    let retransmits = Counters::read(a)?.get("Tcp RetransSegs")? - before;
    // Dropping even one packet above 64 KiB would cause at least 45 retransmitted segments.
    ensure!(
        retransmits < 45,
        "{retransmits} segments were retransmitted"
    );
    Ok(())
}
