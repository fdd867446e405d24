//! A client outside the cluster, with its own link to one host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;

use super::{Netns, emulate_nic_offloads, unique_prefix};

/// Name of the link's device in the client and in the host.
const DEVICE: &str = "public0";

/// An external client. Its link behaves like a NIC and has an MTU of 1,500 bytes. The link is not
/// part of the underlay, so a capture of the underlay does not contain the client's packets.
#[derive(Debug)]
pub struct ExternalClient {
    pub netns: Netns,
}

impl ExternalClient {
    /// The client's IPv4 and IPv6 addresses.
    pub const ADDRESSES: [IpAddr; 2] = Self::addresses(2);
    /// The host's IPv4 and IPv6 addresses on the client's link.
    pub const HOST_ADDRESSES: [IpAddr; 2] = Self::addresses(1);

    const fn addresses(last: u8) -> [IpAddr; 2] {
        [
            IpAddr::V4(Ipv4Addr::new(203, 0, 113, last)),
            IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xe, 0, 0, 0, 0, last as u16)),
        ]
    }

    /// Creates a client and links it to `host`.
    pub fn connect(host: &Netns) -> Result<Self> {
        let netns = Netns::new(&format!("{}-client", unique_prefix()))?;
        host.ip(&format!(
            "link add {DEVICE} type veth peer name {DEVICE} netns {}",
            netns.name()
        ))?;
        for (side, [v4, v6]) in [(host, Self::HOST_ADDRESSES), (&netns, Self::ADDRESSES)] {
            emulate_nic_offloads(side, DEVICE, false)?;
            side.set_sysctl(&format!("net/ipv6/conf/{DEVICE}/accept_dad"), "0")?;
            side.ip(&format!("addr add {v4}/24 dev {DEVICE}"))?;
            side.ip(&format!("addr add {v6}/64 dev {DEVICE} nodad"))?;
            side.ip(&format!("link set {DEVICE} up"))?;
        }
        Ok(Self { netns })
    }
}
