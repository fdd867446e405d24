//! The subnets of overlay networks: their validation, and the addresses that endpoints may use.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{
    address::family::{self, Family, address_to_u128, bounds, nets_overlap},
    diagnostic::REMEDY,
};

/// Why a subnet, its gateway or its range is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum SubnetError {
    /// The subnet's address has bits set beyond the prefix length.
    #[error("subnet {given} has host bits set{REMEDY}did you mean {meant}?")]
    HostBits { given: IpNet, meant: IpNet },
    /// The subnet is too small to be usable, or so large that the prefix must be a mistake.
    #[error("subnet {subnet} is too {size}{REMEDY}use a prefix of {shortest} to {longest} bits")]
    Size {
        subnet: IpNet,
        size: SizeViolation,
        shortest: u8,
        longest: u8,
    },
    /// The subnet overlaps a special-use range, such as loopback or multicast.
    #[error(
        "subnet {subnet} overlaps the {what} address range{REMEDY}use private addresses (RFC \
         1918, RFC 4193)"
    )]
    Special { subnet: IpNet, what: SpecialUse },
    /// The gateway is not the address of a host in the subnet.
    #[error(
        "gateway {gateway} is not a host address in subnet {subnet}{REMEDY}use an address from \
         {first} to {last}"
    )]
    Gateway {
        gateway: IpAddr,
        subnet: IpNet,
        first: IpAddr,
        last: IpAddr,
    },
    /// The range from which endpoint addresses are allocated is not inside the subnet.
    #[error(
        "ip-range {range} is not within subnet {subnet}{REMEDY}specify a range inside the subnet"
    )]
    Range { range: IpNet, subnet: IpNet },
    /// The requested size of the address blocks is not valid for the allocation range.
    #[error(
        "block size /{prefix} is not valid for {range}{REMEDY}use /{shortest} to /{longest}, or \
         omit the block size"
    )]
    Block {
        prefix: u8,
        range: IpNet,
        shortest: u8,
        longest: u8,
    },
}

/// Whether a subnet is too small or too large.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SizeViolation {
    Large,
    Small,
}

impl std::fmt::Display for SizeViolation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Large => "large",
            Self::Small => "small",
        })
    }
}

/// The purpose of a special-use address range, which cannot hold ordinary unicast addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpecialUse {
    ThisNetwork,
    Loopback,
    LinkLocal,
    Multicast,
    Reserved,
    Mapped,
}

impl std::fmt::Display for SpecialUse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::ThisNetwork => "\"this network\" (RFC 1122 section 3.2.1.3)",
            Self::Loopback => "loopback",
            Self::LinkLocal => "link-local",
            Self::Multicast => "multicast",
            Self::Reserved => "reserved (RFC 1112 section 4)",
            Self::Mapped => "IPv4-mapped (RFC 4291 section 2.5.5.2)",
        })
    }
}

/// The special-use address ranges. No subnet may overlap them, and no VTEP may be in them.
const SPECIAL_USE_RANGES: [(&str, SpecialUse); 11] = [
    ("0.0.0.0/8", SpecialUse::ThisNetwork),
    ("127.0.0.0/8", SpecialUse::Loopback),
    ("169.254.0.0/16", SpecialUse::LinkLocal),
    ("224.0.0.0/4", SpecialUse::Multicast),
    ("240.0.0.0/4", SpecialUse::Reserved),
    ("::/128", SpecialUse::ThisNetwork),
    ("::1/128", SpecialUse::Loopback),
    ("::ffff:0:0/96", SpecialUse::Mapped),
    ("fe80::/10", SpecialUse::LinkLocal),
    ("fec0::/10", SpecialUse::Reserved),
    ("ff00::/8", SpecialUse::Multicast),
];

/// Returns the purpose of a special-use range that overlaps `net`, if there is one.
pub fn special_use(net: &IpNet) -> Option<SpecialUse> {
    SPECIAL_USE_RANGES
        .iter()
        .filter_map(|(text, kind)| Some((text.parse::<IpNet>().ok()?, *kind)))
        .find(|(special, _)| nets_overlap(special, net))
        .map(|(_, kind)| kind)
}

/// A subnet as the operator requested it. Omitted fields get defaults that are derived from `net`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubnetRequest {
    pub net: IpNet,
    /// The gateway address. Defaults to the subnet's first host address.
    pub gateway: Option<IpAddr>,
    /// The range from which addresses are allocated automatically. An explicitly requested address
    /// may lie outside it. Defaults to the whole subnet.
    pub range: Option<IpNet>,
    /// The prefix length of the address blocks that nodes lease. By default, a block is 1/256 of
    /// the range, but has at least 16 and at most 65,536 addresses.
    pub block_prefix: Option<u8>,
}

/// A validated subnet. It is serialized as a [`SubnetRequest`], so that deserialization validates
/// it again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "SubnetRequest", into = "SubnetRequest")]
pub struct Subnet {
    net: IpNet,
    gateway: IpAddr,
    range: IpNet,
    block_prefix: u8,
}

impl Subnet {
    /// The minimum and maximum number of host bits in a leased address block of the default size.
    const BLOCK_BITS: (u8, u8) = (4, 16);

    pub fn new(request: &SubnetRequest) -> Result<Self, SubnetError> {
        let net = request.net;
        let canonical = net.trunc();
        if net != canonical {
            return Err(SubnetError::HostBits {
                given: net,
                meant: canonical,
            });
        }
        let family = Family::from_address(net.addr());
        let (shortest, longest) = match family {
            Family::V4 => (8, 30),
            Family::V6 => (32, 126),
        };
        let size = |size| SubnetError::Size {
            subnet: net,
            size,
            shortest,
            longest,
        };
        if net.prefix_len() < shortest {
            return Err(size(SizeViolation::Large));
        }
        if net.prefix_len() > longest {
            return Err(size(SizeViolation::Small));
        }
        if let Some(what) = special_use(&net) {
            return Err(SubnetError::Special { subnet: net, what });
        }
        let (first, last) = host_range(&net);
        let gateway = request
            .gateway
            .unwrap_or_else(|| family::address_from_u128(family, first));
        if Family::from_address(gateway) != family
            || !(first..=last).contains(&address_to_u128(gateway))
        {
            return Err(SubnetError::Gateway {
                gateway,
                subnet: net,
                first: family::address_from_u128(family, first),
                last: family::address_from_u128(family, last),
            });
        }
        let range = request.range.unwrap_or(net).trunc();
        if !net.contains(&range) {
            return Err(SubnetError::Range { range, subnet: net });
        }
        let block_prefix = match request.block_prefix {
            None => default_block_prefix(&range),
            Some(prefix) => {
                let longest = family.bits();
                let shortest = range.prefix_len().max(longest - Self::BLOCK_BITS.1);
                if !(shortest..=longest).contains(&prefix) {
                    return Err(SubnetError::Block {
                        prefix,
                        range,
                        shortest,
                        longest,
                    });
                }
                prefix
            }
        };
        Ok(Self {
            net,
            gateway,
            range,
            block_prefix,
        })
    }

    pub fn family(&self) -> Family {
        Family::from_address(self.net.addr())
    }

    pub const fn net(&self) -> IpNet {
        self.net
    }

    pub const fn gateway(&self) -> IpAddr {
        self.gateway
    }

    pub const fn range(&self) -> IpNet {
        self.range
    }

    pub const fn block_prefix(&self) -> u8 {
        self.block_prefix
    }

    /// Whether an endpoint may have this address. It must not be the network address, the broadcast
    /// address (IPv4), the subnet-router anycast address (IPv6) or the gateway.
    pub fn is_usable(&self, address: IpAddr) -> bool {
        let (first, last) = host_range(&self.net);
        Family::from_address(address) == self.family()
            && (first..=last).contains(&address_to_u128(address))
            && address != self.gateway
    }

    /// Returns the request that recreates this subnet.
    pub fn to_request(&self) -> SubnetRequest {
        SubnetRequest {
            net: self.net,
            gateway: Some(self.gateway),
            range: Some(self.range),
            block_prefix: Some(self.block_prefix),
        }
    }
}

impl TryFrom<SubnetRequest> for Subnet {
    type Error = SubnetError;

    fn try_from(request: SubnetRequest) -> Result<Self, SubnetError> {
        Self::new(&request)
    }
}

impl From<Subnet> for SubnetRequest {
    fn from(subnet: Subnet) -> Self {
        subnet.to_request()
    }
}

/// The first and the last host address. IPv6 has no broadcast address, but its first address is the
/// subnet-router anycast address (RFC 4291 section 2.6.1).
fn host_range(net: &IpNet) -> (u128, u128) {
    let (first, last) = bounds(net);
    match net {
        IpNet::V4(_) => (first + 1, last - 1),
        IpNet::V6(_) => (first + 1, last),
    }
}

fn default_block_prefix(range: &IpNet) -> u8 {
    let bits = range.max_prefix_len() - range.prefix_len();
    let (min, max) = Subnet::BLOCK_BITS;
    let block = bits.saturating_sub(8).clamp(min, max).min(bits);
    range.max_prefix_len() - block
}

/// The error for an overlay subnet that overlaps one of the host's routes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error(
    "subnet {subnet} overlaps this host's route to {route} ({what}){REMEDY}choose another \
     subnet, or remove the route"
)]
pub struct RouteConflict {
    pub subnet: IpNet,
    pub route: IpNet,
    pub what: String,
}

/// Rejects a subnet that overlaps a host route. `routes` holds the destination and a description of
/// each route. Default routes are ignored, because they overlap every subnet.
///
/// The cluster state does not include the hosts' routes. Each node therefore calls this before it
/// attaches an endpoint, and a manager calls it for its own host on `network create`.
pub fn check_route_conflicts(
    subnet: &IpNet,
    routes: &[(IpNet, String)],
) -> Result<(), RouteConflict> {
    let conflict = routes
        .iter()
        .find(|(route, _)| route.prefix_len() > 0 && nets_overlap(route, subnet));
    match conflict {
        None => Ok(()),
        Some((route, description)) => Err(RouteConflict {
            subnet: *subnet,
            route: *route,
            what: description.clone(),
        }),
    }
}

/// Returns the first subnet of length `prefix` in `pool` that overlaps none of `taken`, or `None`
/// if there is none. It is used for networks that are created without a subnet.
pub fn find_free_subnet(pool: &IpNet, prefix: u8, taken: &[IpNet]) -> Option<IpNet> {
    if prefix < pool.prefix_len() || prefix > pool.max_prefix_len() {
        return None;
    }
    let family = Family::from_address(pool.addr());
    let (first, last) = bounds(pool);
    let size = 1_u128.checked_shl((pool.max_prefix_len() - prefix).into())?;
    let mut at = first;
    loop {
        let candidate = family::net(family, at, prefix)?;
        let Some(conflict) = taken.iter().find(|taken| nets_overlap(taken, &candidate)) else {
            return Some(candidate);
        };
        let next = bounds(conflict).1.max(at + (size - 1)).checked_add(1)?;
        at = next.checked_next_multiple_of(size)?;
        if at > last {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().expect("a net")
    }

    fn request(text: &str) -> SubnetRequest {
        SubnetRequest {
            net: net(text),
            gateway: None,
            range: None,
            block_prefix: None,
        }
    }

    #[test]
    fn gateway_defaults_to_first_host_address() {
        let subnet = Subnet::new(&request("10.0.9.0/24")).expect("a subnet");
        assert_eq!(subnet.gateway().to_string(), "10.0.9.1");
        assert_eq!(subnet.block_prefix(), 28);
        let usable = |text: &str| subnet.is_usable(text.parse().expect("an address"));
        assert!(usable("10.0.9.2") && usable("10.0.9.254"));
        assert!(!usable("10.0.9.0") && !usable("10.0.9.1") && !usable("10.0.9.255"));
        assert!(!usable("10.0.8.2") && !usable("fd00::2"));
    }

    #[test]
    fn default_block_size_is_range_over_256_clamped_to_min_and_max() {
        for (text, prefix) in [
            ("10.0.0.0/8", 16),
            ("10.0.0.0/16", 24),
            ("10.0.9.0/24", 28),
            ("10.0.9.0/29", 29),
            ("fd00::/64", 112),
            ("fd00::/112", 120),
            ("fd00::/126", 126),
        ] {
            let subnet = Subnet::new(&request(text)).expect(text);
            assert_eq!(subnet.block_prefix(), prefix, "{text}");
        }
    }

    #[test]
    fn invalid_subnets_are_rejected_with_reason() {
        for (text, reason) in [
            ("10.0.9.5/24", "did you mean 10.0.9.0/24?"),
            ("10.0.0.0/7", "too large"),
            ("10.0.0.0/31", "too small"),
            ("fd00::/127", "too small"),
            ("127.0.0.0/8", "loopback"),
            ("169.254.1.0/24", "link-local"),
            ("224.0.0.0/8", "multicast"),
            ("fe80::/64", "link-local"),
            ("::ffff:10.0.0.0/112", "IPv4-mapped"),
        ] {
            let error = Subnet::new(&request(text)).expect_err(text).to_string();
            assert!(error.contains(reason), "{error}");
        }
        let with = |gateway: &str| SubnetRequest {
            gateway: Some(gateway.parse().expect("an address")),
            ..request("10.0.9.0/24")
        };
        for gateway in ["10.0.9.0", "10.0.9.255", "10.0.8.1", "fd00::1"] {
            let error = Subnet::new(&with(gateway)).expect_err(gateway).to_string();
            assert!(
                error.contains("use an address from 10.0.9.1 to 10.0.9.254"),
                "{error}"
            );
        }
        let range = SubnetRequest {
            range: Some(net("10.0.8.0/25")),
            ..request("10.0.9.0/24")
        };
        assert!(Subnet::new(&range).is_err());
        let block = SubnetRequest {
            block_prefix: Some(23),
            ..request("10.0.9.0/24")
        };
        assert!(Subnet::new(&block).is_err());
    }

    #[test]
    fn default_route_does_not_conflict_with_a_subnet() {
        let routes = [
            (net("0.0.0.0/0"), "default".to_owned()),
            (net("10.0.0.0/16"), "eth0".to_owned()),
        ];
        assert_eq!(check_route_conflicts(&net("10.1.0.0/24"), &routes), Ok(()));
        let conflict = check_route_conflicts(&net("10.0.9.0/24"), &routes).expect_err("a conflict");
        assert!(
            conflict.to_string().contains("10.0.0.0/16 (eth0)"),
            "{conflict}"
        );
    }

    #[test]
    fn free_subnet_avoids_used_ranges() {
        let pool = net("10.0.0.0/8");
        assert_eq!(find_free_subnet(&pool, 24, &[]), Some(net("10.0.0.0/24")));
        let taken = [net("10.0.0.0/24"), net("10.0.1.0/26"), net("10.0.2.0/23")];
        assert_eq!(
            find_free_subnet(&pool, 24, &taken),
            Some(net("10.0.4.0/24"))
        );
        assert_eq!(find_free_subnet(&pool, 24, &[net("10.0.0.0/8")]), None);
        assert_eq!(find_free_subnet(&pool, 7, &[]), None);
        let all = net("ff00::/8");
        assert_eq!(find_free_subnet(&all, 8, &[all]), None);
    }

    proptest! {
        #[test]
        fn subnet_round_trips_through_its_request(octets: [u8; 4], prefix in 0_u8..=32, block in proptest::option::of(0_u8..=32)) {
            let address = std::net::Ipv4Addr::from(octets);
            let net = IpNet::new(address.into(), prefix).expect("a net").trunc();
            let request = SubnetRequest { net, gateway: None, range: None, block_prefix: block };
            if let Ok(subnet) = Subnet::new(&request) {
                prop_assert!(!subnet.is_usable(subnet.gateway()));
                prop_assert!(subnet.block_prefix() >= subnet.range().prefix_len());
                prop_assert_eq!(Subnet::new(&subnet.to_request()), Ok(subnet));
            }
        }
    }
}
