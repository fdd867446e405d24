//! What a router on the way says of its MTU.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{MARKER, drop_summary, mtu};
use crate::lab::{
    Lab, WIRE,
    addressing::Family,
    eventually,
    traffic::{Ping, transfer},
};

/// How long a packet, its answer and one more may take on a busy machine.
const PMTU_TIMEOUT: Duration = Duration::from_secs(20);

/// Behind the router, the link to node 2 narrows to `outside`. The container on node 1 is told `inside`
/// and goes on with packets of that size, and with TCP; no agent has a part in it. The lab is routed, and
/// its network has IPv4 inside.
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
    // The router drops the first and tells the node; the node drops the next and tells the container.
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
    transfer(a, b, target_ip, 1 << 20, MARKER).context("TCP over the narrowed path")?;

    // What may be fragmented is, once the containers have heard of it: here of the path, there of the device.
    a.ip("route flush cache")?;
    let narrow = format!("link set {WIRE} mtu {underlay_mtu}");
    lab.node(2)?.netns.ip(&narrow)?;
    let datagram = Ping::new(a, target_ip).size(before - 28);
    let datagram = datagram.option("-M").option("dont");
    eventually(PMTU_TIMEOUT, || datagram.expect_no_loss())
        .context("datagrams without DF")
        .with_context(|| drop_summary(lab))?;

    // It was one path that narrowed, not the network.
    lab.apply()?;
    let now = mtu(lab.container("a")?, network)?;
    ensure!(now == before, "the network's MTU went down to {now}");
    Ok(())
}

/// The kernel of node 1 believes for ten minutes what an ICMP message says of the path to node 2, true or
/// not. Packets that no container can make shorter pass all the same. The lab is routed over IPv4, and its
/// network has both families inside.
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
        ensure!(route.contains(&format!("mtu {BOGUS_MTU}")), "{route}");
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
