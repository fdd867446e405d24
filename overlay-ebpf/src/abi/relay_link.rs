//! The map `relay_links`, which describes the direct paths between a relay and the other members.

use bytemuck::{Pod, Zeroable};

use super::Ip;

/// Value of the `relay_links` map. The key is the node index of the other end.
///
/// A relay has an entry for each member that it reaches directly. Every node has an entry for each
/// such relay.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct RelayLink {
    /// The other node's address on the wire.
    pub address: Ip,
    /// This node's address in the same IP family.
    pub source: Ip,
    /// Index of the interface through which the route to `address` leads.
    pub ifindex: u32,
    /// Maximum size of an IP packet on that route, in bytes.
    pub mtu: u32,
    /// The mark with which ESP from a relay passes the host's firewall.
    pub mark: u32,
    /// The other node's UDP port, in host byte order.
    pub port: u16,
    /// A bitwise OR of [`Self::TO_RELAY`] and [`Self::FORWARDS`].
    pub flags: u16,
}

impl RelayLink {
    /// The other node is a relay, so this node accepts its deliveries.
    pub const TO_RELAY: u16 = 1 << 0;
    /// This node is a relay, and forwards datagrams from and to the other node.
    pub const FORWARDS: u16 = 1 << 1;
}
