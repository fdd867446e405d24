//! The cluster-wide data plane settings and their validation.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_ebpf::{
    abi::{Lane, MarkLayout, Vni},
    packet::mtu::{MIN_INNER_MTU, MIN_INNER_MTU_IPV6},
};
use overlay_primitives::{
    address::{
        family::Family,
        subnet::{SpecialUse, special_use},
    },
    diagnostic::REMEDY,
};
use serde::{Deserialize, Serialize};

/// The layout of the packet mark (`skb->mark`) that carries the key slot and SA lane that select a
/// packet's IPsec SA. This is the serializable form of [`MarkLayout`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub value: u32,
    pub mask: u32,
    pub shift: u32,
}

impl Mark {
    pub const fn layout(self) -> MarkLayout {
        MarkLayout {
            value: self.value,
            mask: self.mask,
            shift: self.shift,
        }
    }
}

impl Default for Mark {
    fn default() -> Self {
        let MarkLayout { value, mask, shift } = MarkLayout::DEFAULT;
        Self { value, mask, shift }
    }
}

/// Determines the MTU of networks that do not specify their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum MtuPolicy {
    /// Derive the MTU from the underlay's routes.
    #[default]
    Derived,
    /// Derive the MTU from the underlay's routes, but limit the inner IP packet to this many bytes.
    AtMost(u32),
}

/// An address range from which `network create` allocates a subnet if the user specifies none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubnetPool {
    pub net: IpNet,
    /// The prefix length of the allocated subnets.
    pub prefix: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The UDP destination port of VXLAN (RFC 7348 section 5).
    pub port: u16,
    /// The UDP destination port for ESP in UDP (RFC 3948). If `None`, ESP is sent without UDP
    /// encapsulation.
    pub esp_in_udp_port: Option<u16>,
    pub mark: Mark,
    /// The number of parallel SAs per node pair and direction. If `None`, each node derives the
    /// number from its CPU count, up to 4.
    pub lanes: Option<u8>,
    pub mtu: MtuPolicy,
    /// The number of bytes after which the kernel expires an SA. `None` means unlimited.
    pub hard_byte_limit: Option<u64>,
    /// The inclusive range from which a VNI is allocated for networks that do not request one.
    pub vnis: (Vni, Vni),
    pub subnet_pools: Vec<SubnetPool>,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            port: 4789,
            esp_in_udp_port: None,
            mark: Mark::default(),
            lanes: None,
            mtu: MtuPolicy::Derived,
            hard_byte_limit: Some(1 << 46),
            vnis: all_vnis(),
            subnet_pools: vec![SubnetPool {
                net: IpNet::new_assert(IpAddr::from([10, 0, 0, 0]), 8),
                prefix: 24,
            }],
        }
    }
}

fn all_vnis() -> (Vni, Vni) {
    match (Vni::new(Vni::MIN), Vni::new(Vni::MAX)) {
        (Ok(first), Ok(last)) => (first, last),
        _ => unreachable!("the bounds of VNIs are VNIs"),
    }
}

/// The reason why cluster settings are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum SettingsError {
    /// A UDP port is set to 0.
    #[error("{setting} is 0, which is not a valid port{REMEDY}use 1 to 65535")]
    ZeroPort { setting: PortSetting },
    /// VXLAN and ESP in UDP use the same port, so their packets could not be distinguished.
    #[error("port and esp_in_udp_port are both {port}{REMEDY}use two different ports")]
    SamePort { port: u16 },
    /// The packet mark's value, mask and shift are inconsistent with each other.
    #[error(
        "mark value {value:#010x}, mask {mask:#010x} and shift {shift} are inconsistent: the \
         mask must cover the value and the 12 bits that start at the shift, and the value must \
         not use any of those 12 bits"
    )]
    Mark { value: u32, mask: u32, shift: u32 },
    /// The number of SA lanes is 0 or more than 16, which is the limit of the four-bit lane field.
    #[error("a lane count of {lanes} is outside the allowed range{REMEDY}use 1 to {max} lanes", max = Lane::COUNT)]
    Lanes { lanes: u8 },
    /// The MTU is out of range. The minimum is 1280 for IPv6 (RFC 8200 section 5) and
    /// [`MIN_INNER_MTU`] for IPv4.
    #[error("an MTU of {mtu} is outside the allowed range{REMEDY}use {least} to {MAX_MTU} bytes")]
    Mtu { mtu: u32, least: u32 },
    /// The byte limit is so low that an SA could expire before a key rotation replaces it.
    #[error(
        "with a byte limit of {limit} per SA, SAs would expire before they can be \
         replaced{REMEDY}use at least {MIN_BYTE_LIMIT}"
    )]
    ByteLimit { limit: u64 },
    /// The range of VNIs is empty.
    #[error("the VNI range {first} to {last} is empty{REMEDY}put the smaller VNI first")]
    Vnis { first: Vni, last: Vni },
    /// The pool has host bits set, or cannot be divided into subnets of the given prefix length.
    #[error(
        "pool {net} cannot be divided into /{prefix} subnets{REMEDY}use a pool address with no \
         host bits set, and a subnet prefix that is longer than the pool's prefix and at most \
         /30 (IPv4) or /126 (IPv6)"
    )]
    Pool { net: IpNet, prefix: u8 },
    /// The pool overlaps a special-use address range, such as loopback or multicast.
    #[error(
        "pool {net} overlaps the {what} address range{REMEDY}use private addresses \
         (RFC 1918, RFC 4193)"
    )]
    SpecialPool { net: IpNet, what: SpecialUse },
    /// There are more than [`ClusterSettings::MAX_POOLS`] subnet pools.
    #[error("{given} subnet pools exceed the limit of {max}{REMEDY}use fewer pools", max = ClusterSettings::MAX_POOLS)]
    Pools { given: usize },
}

/// Identifies which of the two UDP port settings an error refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortSetting {
    Vxlan,
    EspInUdp,
}

impl std::fmt::Display for PortSetting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Vxlan => "port",
            Self::EspInUdp => "esp_in_udp_port",
        })
    }
}

/// Maximum MTU in bytes, which is the size of the largest IP packet.
pub const MAX_MTU: u32 = 65_535;
/// Minimum value of an SA's byte limit. At 100 Gbit/s an SA carries 12.5 GB per second, and a key
/// rotation takes several seconds.
pub const MIN_BYTE_LIMIT: u64 = 1 << 36;

impl ClusterSettings {
    pub const MAX_POOLS: usize = 16;

    pub fn check(&self) -> Result<(), SettingsError> {
        if self.port == 0 {
            let setting = PortSetting::Vxlan;
            return Err(SettingsError::ZeroPort { setting });
        }
        match self.esp_in_udp_port {
            Some(0) => {
                let setting = PortSetting::EspInUdp;
                return Err(SettingsError::ZeroPort { setting });
            }
            Some(port) if port == self.port => return Err(SettingsError::SamePort { port }),
            Some(_) | None => {}
        }
        if !self.mark.layout().is_consistent() {
            let Mark { value, mask, shift } = self.mark;
            return Err(SettingsError::Mark { value, mask, shift });
        }
        if let Some(lanes) = self.lanes
            && !(1..=Lane::COUNT).contains(&lanes.into())
        {
            return Err(SettingsError::Lanes { lanes });
        }
        if let MtuPolicy::AtMost(mtu) = self.mtu {
            check_mtu(mtu, Family::V6)?;
        }
        if let Some(limit) = self.hard_byte_limit
            && limit < MIN_BYTE_LIMIT
        {
            return Err(SettingsError::ByteLimit { limit });
        }
        let (first, last) = self.vnis;
        if first > last {
            return Err(SettingsError::Vnis { first, last });
        }
        if self.subnet_pools.len() > Self::MAX_POOLS {
            let given = self.subnet_pools.len();
            return Err(SettingsError::Pools { given });
        }
        for &SubnetPool { net, prefix } in &self.subnet_pools {
            let max_prefix = Family::from_address(net.addr()).bits() - 2;
            if net != net.trunc() || !(net.prefix_len()..=max_prefix).contains(&prefix) {
                return Err(SettingsError::Pool { net, prefix });
            }
            if let Some(what) = special_use(&net) {
                return Err(SettingsError::SpecialPool { net, what });
            }
        }
        Ok(())
    }
}

/// Checks that `mtu` is within the allowed range for endpoints of the given address family.
pub fn check_mtu(mtu: u32, family: Family) -> Result<(), SettingsError> {
    let least = match family {
        Family::V4 => MIN_INNER_MTU,
        Family::V6 => MIN_INNER_MTU_IPV6,
    };
    if (least..=MAX_MTU).contains(&mtu) {
        Ok(())
    } else {
        Err(SettingsError::Mtu { mtu, least })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_cluster_settings_are_valid() {
        assert_eq!(ClusterSettings::default().check(), Ok(()));
    }

    #[test]
    fn out_of_range_settings_are_rejected() {
        let check = |change: fn(&mut ClusterSettings)| {
            let mut settings = ClusterSettings::default();
            change(&mut settings);
            settings.check().expect_err("out of bounds").to_string()
        };
        for (message, part) in [
            (check(|s| s.port = 0), "port is 0"),
            (
                check(|s| s.esp_in_udp_port = Some(0)),
                "esp_in_udp_port is 0",
            ),
            (check(|s| s.esp_in_udp_port = Some(4789)), "both 4789"),
            (check(|s| s.mark.shift = 21), "shift 21"),
            (check(|s| s.lanes = Some(0)), "count of 0 "),
            (check(|s| s.lanes = Some(17)), "count of 17 "),
            (check(|s| s.mtu = MtuPolicy::AtMost(1279)), "1279"),
            (check(|s| s.hard_byte_limit = Some(1)), "limit of 1 "),
            (check(|s| s.vnis = (s.vnis.1, s.vnis.0)), "16777215 to 4096"),
            (check(|s| s.subnet_pools[0].prefix = 7), "10.0.0.0/8"),
            (check(|s| s.subnet_pools[0].prefix = 31), "10.0.0.0/8"),
        ] {
            assert!(message.contains(part), "{message}");
        }
    }
}
