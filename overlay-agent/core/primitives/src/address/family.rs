//! IP address families, and conversions between addresses and `u128` for range arithmetic.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// An IP address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub const fn from_address(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Returns the first of `addresses` that belongs to this family.
    pub fn first_of<'a>(self, addresses: impl IntoIterator<Item = &'a IpAddr>) -> Option<IpAddr> {
        (addresses.into_iter().copied()).find(|it| Self::from_address(*it) == self)
    }

    /// Returns the length of an address of this family in bits.
    pub const fn bits(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }
}

impl std::fmt::Display for Family {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// Converts an address to an integer in host byte order.
pub fn address_to_u128(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => v4.to_bits().into(),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

/// Converts an integer to an address of `family`. For IPv4, only the low 32 bits are used.
pub fn address_from_u128(family: Family, number: u128) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::from_bits(u32::try_from(number & 0xffff_ffff).unwrap_or(0)).into(),
        Family::V6 => Ipv6Addr::from_bits(number).into(),
    }
}

/// Returns the first and the last address of a subnet as integers.
pub fn bounds(net: &IpNet) -> (u128, u128) {
    (
        address_to_u128(net.network()),
        address_to_u128(net.broadcast()),
    )
}

/// Returns the /32 or /128 prefix that contains only `address`.
pub fn host_prefix(address: IpAddr) -> IpNet {
    IpNet::from(address)
}

/// Returns the subnet that starts at address `first` and has prefix length `prefix`, or `None` if
/// the prefix is too long for the family.
pub fn net(family: Family, first: u128, prefix: u8) -> Option<IpNet> {
    IpNet::new(address_from_u128(family, first), prefix).ok()
}

/// Whether two subnets have an address in common.
pub fn nets_overlap(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn nets_overlap_only_within_a_family() {
        let net = |text: &str| text.parse::<IpNet>().expect("a net");
        assert!(nets_overlap(&net("10.0.0.0/8"), &net("10.1.0.0/16")));
        assert!(nets_overlap(&net("10.1.0.0/16"), &net("10.0.0.0/8")));
        assert!(!nets_overlap(&net("10.1.0.0/16"), &net("10.2.0.0/16")));
        assert!(!nets_overlap(&net("0.0.0.0/0"), &net("::/0")));
    }

    proptest! {
        #[test]
        fn address_round_trips_through_u128(ip: IpAddr) {
            prop_assert_eq!(address_from_u128(Family::from_address(ip), address_to_u128(ip)), ip);
        }
    }
}
