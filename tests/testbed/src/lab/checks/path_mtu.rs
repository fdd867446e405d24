//! Checks how the overlay reacts when a router on the underlay reports a smaller path MTU.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{MARKER, drop_summary, mtu};
use crate::lab::{
    Lab, WIRE,
    addressing::Family,
    eventually,
    traffic::{Ping, transfer},
};

/// Time limit for a packet, the ICMP error and the next packet, long enough for a busy machine.
const PMTU_TIMEOUT: Duration = Duration::from_secs(20);

/// Reduces the MTU of the router's link to node 2 to `underlay_mtu`. Checks that the container on
/// node 1 learns the path MTU `overlay_mtu` without an agent's help, and that pings of that size
/// and TCP still pass.
///
/// The lab must be routed, and the network must have IPv4 addresses.
pub fn reduced_path_mtu_is_reported(
    lab: &Lab,
    network: &str,
    underlay_mtu: u32,
    overlay_mtu: u32,
) -> Result<()> {
    let (a, b) = (lab.netns("a")?, lab.netns("b")?);
    let target_ip = lab.ip_for_family("b", network, Family::V4)?;
    let before = mtu(lab.container("a")?, network)?;
    ensure!(before > overlay_mtu, "the MTU is {before} from the start");
    let ping = |bytes| Ping::new(a, target_ip).packet_size(bytes);
    eventually(PMTU_TIMEOUT, || ping(before).count(1).expect_no_loss())?;
    lab.underlay.set_mtu(2, underlay_mtu)?;
    // The router drops the first packet and sends an ICMP error to the node. The node drops the
    // next packet and sends an ICMP error to the container.
    let expected = format!("mtu = {overlay_mtu}");
    eventually(PMTU_TIMEOUT, || {
        let result = ping(before).count(2).run()?;
        ensure!(result.output.contains(&expected), "{}", result.output);
        Ok(())
    })
    .with_context(|| drop_summary(lab))?;
    ping(overlay_mtu)
        .expect_no_loss()
        .with_context(|| drop_summary(lab))?;
    transfer(a, b, target_ip, 256 << 10, MARKER).context("TCP over the narrowed path")?;

    // Packets without DF must be fragmented once the containers know the MTU. Container `a` learns
    // the MTU from the router's limit, and container `b` from the MTU of its node's underlay
    // device.
    a.ip("route flush cache")?;
    let narrow = format!("link set {WIRE} mtu {underlay_mtu}");
    lab.node(2)?.netns.ip(&narrow)?;
    let datagram = Ping::new(a, target_ip).size(before - 28);
    let datagram = datagram.allow_fragmentation();
    eventually(PMTU_TIMEOUT, || datagram.expect_no_loss())
        .context("datagrams without DF")
        .with_context(|| drop_summary(lab))?;

    // Only one path became narrower, so the network's MTU must be unchanged.
    lab.apply()?;
    let now = mtu(lab.container("a")?, network)?;
    ensure!(now == before, "the network's MTU went down to {now}");
    Ok(())
}

/// Checks that packets of the minimum IPv4 and IPv6 MTU still pass after node 1 has cached a bogus
/// path MTU to node 2. The kernel trusts an ICMP error for ten minutes, and containers cannot make
/// these packets smaller.
///
/// The lab must be routed over IPv4, and the network must be dual-stack.
pub fn bogus_path_mtu_does_not_block_traffic(lab: &Lab, network: &str) -> Result<()> {
    const BOGUS_MTU: u32 = 600;
    let (a, b) = (lab.netns("a")?, lab.netns("b")?);
    let node = &lab.node(1)?.netns;
    let vtep = lab.underlay.vtep(2, Family::V4)?;
    let target_ip = |family| lab.ip_for_family("b", network, family);
    let (v4, v6) = (target_ip(Family::V4)?, target_ip(Family::V6)?);
    eventually(PMTU_TIMEOUT, || Ping::new(a, v4).count(1).expect_no_loss())?;
    lab.underlay.set_mtu(2, BOGUS_MTU)?;
    eventually(PMTU_TIMEOUT, || {
        Ping::new(a, v4).packet_size(1200).count(1).run()?;
        let route = node.ip(&format!("route get {vtep}"))?;
        // Some builds of Linux 7.3 respond to a smaller value by locking the path MTU at 1,280.
        let is_cached =
            route.contains(&format!("mtu {BOGUS_MTU}")) || route.contains("mtu lock 1280");
        ensure!(is_cached, "{route}");
        Ok(())
    })?;
    lab.underlay.set_mtu(2, lab.spec.mtu)?;
    for (to, longest) in [(v4, 576), (v6, 1280)] {
        Ping::new(a, to)
            .packet_size(longest)
            .expect_no_loss()
            .with_context(|| drop_summary(lab))?;
        transfer(a, b, to, 256 << 10, MARKER)
            .with_context(|| format!("TCP to {to}"))
            .with_context(|| drop_summary(lab))?;
    }
    Ok(())
}
