//! Policy routing rules (`ip rule`), and the default routes of the tables that they select.

use std::net::IpAddr;

use ipnet::IpNet;

pub use super::policy_routing::MAIN_TABLE;
use overlay_primitives::address::family::Family;

/// The priority of the kernel's rule for the main table.
pub const MAIN_PRIORITY: u32 = 32_766;
/// The lowest ID of the routing tables for replies. An ifindex is added to it.
pub const TABLE_BASE: u32 = 0x7200_0000;
/// The IDs of the tables for the replies of a host that is a backend. A VNI is added to the first.
pub const HOST_BACKEND_TABLES: std::ops::Range<u32> = 0x7100_0000..TABLE_BASE;

/// The first and the last port of a range.
pub type RulePorts = (u16, u16);

/// A routing rule. A selector that is `None` matches every packet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoutingRule {
    pub family: Family,
    /// The kernel evaluates rules with the same priority in the order in which they were added.
    pub priority: u32,
    pub source: Option<IpNet>,
    /// Whether an IPv6 rule also matches a packet without a source address, if the table's route
    /// would give it an address in `source` (`FIB_RULE_FIND_SADDR`).
    pub selects_source: bool,
    pub destination: Option<IpNet>,
    pub input_device: Option<String>,
    /// The device that the sending socket has bound.
    pub output_device: Option<String>,
    pub mark: Option<u32>,
    /// The bits in which a packet must have `mark`. `None` stands for all bits.
    pub mark_mask: Option<u32>,
    pub ip_protocol: Option<u8>,
    pub source_ports: Option<RulePorts>,
    pub destination_ports: Option<RulePorts>,
    pub table: u32,
    /// The rule ignores routes with this prefix length or a shorter one.
    pub suppress_prefix_length: Option<u32>,
    /// The priority at which evaluation continues. If it is set, `table` is not consulted.
    pub goto: Option<u32>,
}

impl RoutingRule {
    /// Returns a rule that looks up every packet in `table`.
    pub const fn lookup(family: Family, priority: u32, table: u32) -> Self {
        Self {
            family,
            priority,
            source: None,
            selects_source: false,
            destination: None,
            input_device: None,
            output_device: None,
            mark: None,
            mark_mask: None,
            ip_protocol: None,
            source_ports: None,
            destination_ports: None,
            table,
            suppress_prefix_length: None,
            goto: None,
        }
    }

    /// Restricts the rule to packets for `subnet`, and to routes to that subnet or a part of it.
    #[must_use]
    pub fn only_within(self, subnet: IpNet) -> Self {
        Self {
            destination: Some(subnet),
            suppress_prefix_length: Some(u32::from(subnet.prefix_len()).saturating_sub(1)),
            ..self
        }
    }
}

/// The device and the router through which a route leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteHop {
    pub ifindex: u32,
    pub via: Option<IpAddr>,
}

/// A default route in a routing table for replies. Each device has its own table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceRoute {
    pub family: Family,
    pub hop: RouteHop,
}

/// Returns the ID of a device's routing table for replies.
pub const fn table_of(ifindex: u32) -> u32 {
    TABLE_BASE.wrapping_add(ifindex)
}
