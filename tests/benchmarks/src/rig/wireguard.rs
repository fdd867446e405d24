//! The WireGuard benchmark setups: VXLAN over WireGuard, and containers routed directly through
//! WireGuard.

use anyhow::Result;

use super::{
    PORT, VNI, VXLAN_OVERHEAD,
    pair::{CONTAINER_IPS, HOST_IPS, HostPair},
};
use overlay_tests::lab::tunnel;

/// Bytes added by WireGuard: the IPv4, UDP and WireGuard headers and the authentication tag.
const WIREGUARD_OVERHEAD: u32 = 60;
/// The addresses of the two WireGuard devices, in a /24.
const TUNNEL_IPS: [&str; 2] = ["172.16.0.1", "172.16.0.2"];

pub(super) fn vxlan(pair: &HostPair) -> Result<()> {
    create_tunnel(pair, |side| format!("{}/32", TUNNEL_IPS[side]))?;
    for side in [0, 1] {
        let (host, mtu) = (
            &pair.hosts[side],
            pair.wire_mtu - WIREGUARD_OVERHEAD - VXLAN_OVERHEAD,
        );
        host.ip(&format!(
            "link add vx0 mtu {mtu} type vxlan id {VNI} local {} dev wg0 dstport {PORT} nolearning proxy",
            TUNNEL_IPS[side]
        ))?;
        pair.add_bridge(host, side, mtu, TUNNEL_IPS[1 - side])?;
    }
    Ok(())
}

pub(super) fn routed(pair: &HostPair) -> Result<()> {
    let subnet = |side: usize, host: u8| format!("10.64.{}.{host}", side + 1);
    create_tunnel(pair, |side| format!("{}/24", subnet(side, 0)))?;
    for side in [0, 1] {
        let (host, container) = (&pair.hosts[side], &pair.containers[side]);
        host.set_sysctl("net/ipv4/ip_forward", "1")?;
        host.ip(&format!("route add {}/24 dev wg0", subnet(1 - side, 0)))?;
        pair.attach_container(
            host,
            side,
            pair.wire_mtu - WIREGUARD_OVERHEAD,
            &format!("{}/24", CONTAINER_IPS[side]),
        )?;
        host.ip(&format!("addr add {}/24 dev c0", subnet(side, 254)))?;
        container.ip(&format!("route add default via {}", subnet(side, 254)))?;
    }
    Ok(())
}

/// Creates a WireGuard device on each host. `allowed(side)` returns the allowed IPs of the host on
/// that side.
fn create_tunnel(pair: &HostPair, allowed: impl Fn(usize) -> String) -> Result<()> {
    let hosts = pair.hosts.each_ref();
    let endpoints = [HOST_IPS[0].parse()?, HOST_IPS[1].parse()?];
    tunnel::connect_wireguard(hosts, "wg0", endpoints, [0, 1].map(allowed))?;
    let mtu = pair.wire_mtu - WIREGUARD_OVERHEAD;
    for (host, address) in hosts.into_iter().zip(TUNNEL_IPS) {
        host.ip(&format!("addr add {address}/24 dev wg0"))?;
        host.ip(&format!("link set wg0 mtu {mtu} up"))?;
    }
    Ok(())
}
