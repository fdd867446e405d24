//! Three hosts on a switch, of which the first is a relay. The other two use ordinary UDP sockets,
//! because the relay does not look at the payload.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result};
use aya::maps::{HashMap, Map, MapData};
use overlay_ebpf::abi::{Ip, RelayLink, map};

use super::{VNI, WIRE_MTU};
use overlay_tests::lab::{CONTROL_PORT, Family, Lab, NetworkSpec, NodeSpec, Spec, WIRE};

/// A relay, and two members with the node indexes 2 and 3.
#[derive(Debug)]
pub struct RelayRig {
    pub lab: Lab,
    /// The index of the relay's underlay device.
    ifindex: u32,
}

impl RelayRig {
    /// The relay's node index.
    pub const RELAY: u32 = 1;

    /// Builds the hosts. Only the relay runs the data plane. It has no links yet.
    pub fn build() -> Result<Self> {
        let node = |name| NodeSpec::new().dual().container(name, &["net"]);
        let spec = Spec::new().mtu(WIRE_MTU);
        let spec = spec.network(NetworkSpec::plain("net", VNI));
        let mut lab = Lab::new(spec.node(node("a")).node(node("b")).node(node("c")))?;
        lab.node_mut(Self::RELAY)?.desired.udp_port = Some(CONTROL_PORT);
        lab.node(Self::RELAY)?.apply(&lab.keyring)?;
        let device = (lab.node(Self::RELAY)?.netns).ip(&format!("-o link show {WIRE}"))?;
        let ifindex = device.split(':').next().context("no ifindex")?.parse()?;
        Ok(Self { lab, ifindex })
    }

    /// Returns a node's control address.
    pub fn address(&self, node: u32, family: Family) -> Result<SocketAddr> {
        Ok((self.lab.underlay.vtep(node, family)?, CONTROL_PORT).into())
    }

    /// Gives the relay a link to `node` with these flags and this MTU.
    pub fn set_link(&self, node: u32, family: Family, flags: u16, mtu: u32) -> Result<()> {
        let relay = self.lab.node(Self::RELAY)?;
        let ip = |node| {
            let address = match self.lab.underlay.vtep(node, family)? {
                IpAddr::V4(address) => address.to_ipv6_mapped(),
                IpAddr::V6(address) => address,
            };
            anyhow::Ok(bytemuck::pod_read_unaligned::<Ip>(&address.octets()))
        };
        let link = RelayLink {
            address: ip(node)?,
            source: ip(Self::RELAY)?,
            ifindex: self.ifindex,
            mtu,
            mark: 0,
            port: CONTROL_PORT,
            flags,
        };
        let pinned = MapData::from_pin(relay.map_path(map::RELAY_LINKS))?;
        let mut links: HashMap<_, u32, [u8; size_of::<RelayLink>()]> =
            HashMap::try_from(Map::from_map_data(pinned)?)?;
        let value = bytemuck::cast_ref::<_, [u8; size_of::<RelayLink>()]>(&link);
        Ok(links.insert(&node, value, 0)?)
    }

    /// Opens a socket on `node` at `address`.
    pub fn socket(&self, node: u32, address: SocketAddr) -> Result<UdpSocket> {
        let socket = (self.lab.node(node)?.netns).enter(|| UdpSocket::bind(address))??;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        Ok(socket)
    }
}
