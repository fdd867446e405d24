//! The lab's addressing plan. Each endpoint address encodes the numbers of its network, node and
//! container.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// IP address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    pub fn from_ip(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns the wildcard address of this family.
    pub fn unspecified(self) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::UNSPECIFIED.into(),
            Self::V6 => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    pub(super) fn enabled(ipv4: bool, ipv6: bool) -> impl Iterator<Item = Self> {
        [ipv4.then_some(Self::V4), ipv6.then_some(Self::V6)]
            .into_iter()
            .flatten()
    }
}

/// Returns the prefix length of the lab's overlay subnets in the family of `ip`.
pub(super) fn prefix_length(ip: IpAddr) -> u8 {
    match ip {
        IpAddr::V4(_) => 16,
        IpAddr::V6(_) => 64,
    }
}

/// The position of an endpoint in the lab. Networks are numbered from 0, and nodes and containers
/// from 1.
#[derive(Debug, Clone, Copy)]
pub(super) struct EndpointPosition {
    pub network: u8,
    pub node: u8,
    pub container: u8,
}

impl EndpointPosition {
    fn ipv4(self) -> [u8; 4] {
        [10, 64 + self.network, self.node, self.container]
    }

    /// Returns the endpoint's address: `10.(64+NETWORK).NODE.CONTAINER` or
    /// `fd00:0:0:NETWORK::NODE:CONTAINER`.
    pub fn ip(self, family: Family) -> IpAddr {
        match family {
            Family::V4 => Ipv4Addr::from(self.ipv4()).into(),
            Family::V6 => {
                let (network, node, container) = (self.network, self.node, self.container);
                let [network, node, container] = [network, node, container].map(u16::from);
                Ipv6Addr::new(0xfd00, 0, 0, network, 0, 0, node, container).into()
            }
        }
    }

    /// Returns `02:42` followed by the IPv4 address, which is how the agent derives MAC addresses.
    pub fn mac(self) -> [u8; 6] {
        let [a, b, c, d] = self.ipv4();
        [0x02, 0x42, a, b, c, d]
    }
}

/// Returns a node's VTEP address and prefix length on a switched underlay: `192.0.2.NODE/24`
/// (RFC 5737) or `2001:db8::NODE/64` (RFC 3849).
pub(super) fn switched_vtep(family: Family, node: u8) -> (IpAddr, u8) {
    match family {
        Family::V4 => (Ipv4Addr::new(192, 0, 2, node).into(), 24),
        Family::V6 => {
            let ip = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, node.into());
            (ip.into(), 64)
        }
    }
}

/// Returns a node's VTEP address, gateway and prefix length on a routed underlay. The IPv4
/// addresses are from the range of RFC 2544.
pub(super) fn routed_vtep(family: Family, node: u8) -> (IpAddr, IpAddr, u8) {
    match family {
        Family::V4 => {
            let ip = |host| Ipv4Addr::new(198, 18, node, host).into();
            (ip(1), ip(254), 24)
        }
        Family::V6 => {
            let ip = |host| Ipv6Addr::new(0x2001, 0xdb8, 0, node.into(), 0, 0, 0, host).into();
            (ip(1), ip(0xffff), 64)
        }
    }
}

/// Formats a MAC address as the `overlay` and `ip` commands print it.
pub fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lab_addresses_encode_network_node_and_container() {
        let position = EndpointPosition {
            network: 1,
            node: 2,
            container: 3,
        };
        assert_eq!(position.ip(Family::V4).to_string(), "10.65.2.3");
        assert_eq!(position.ip(Family::V6).to_string(), "fd00::1:0:0:2:3");
        assert_eq!(format_mac(position.mac()), "02:42:0a:41:02:03");
    }
}
