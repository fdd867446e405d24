//! The maps `local_ports`, `endpoints`, `addresses` and `prefixes`, which record the location of
//! each endpoint and the addresses that it owns.

use bytemuck::{CheckedBitPattern, NoUninit, Pod, Zeroable};

/// Key of `local_ports`: the host-side device of a local endpoint.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct LocalPortKey {
    pub ifindex: u32,
}

/// Value of `local_ports`: the network and MAC address of the endpoint behind a device.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct LocalPort {
    pub vni: u32,
    /// The only source MAC address that the endpoint may use.
    pub mac: [u8; 6],
    pub reserved: [u8; 2],
}

/// Key of the `endpoints` map: an endpoint's network and MAC address.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct EndpointKey {
    pub vni: u32,
    pub mac: [u8; 6],
    pub reserved: [u8; 2],
}

/// Whether an endpoint is on this node or on a peer.
#[repr(u32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub enum Location {
    /// The endpoint is on this node, behind the device `ifindex`.
    Local = 1,
    /// The endpoint is on the node whose index is `peer`.
    Remote = 2,
}

/// Value of the `endpoints` map: where to forward the frames for an endpoint.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub struct Endpoint {
    pub location: Location,
    /// Interface index of a local endpoint's host-side device, or 0 for a remote endpoint.
    pub ifindex: u32,
    /// Node index of a remote endpoint's host. For a local endpoint it is 0, or [`Self::GATEWAY`].
    pub peer: u32,
}

impl Endpoint {
    /// Value of `peer` that marks the host's gateway. Both ends of a gateway's device pair are in
    /// the host's namespace, so `bpf_redirect_peer` cannot deliver to it. No interface index has
    /// this bit set.
    pub const GATEWAY: u32 = 1 << 31;
}

/// Key of the `addresses` map: an IP address in a network.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct AddressKey {
    pub vni: u32,
    pub address: [u8; 16],
}

/// Value of `addresses`: the MAC address of the endpoint that owns the IP address. It is used to
/// reply to ARP and neighbour discovery, and to validate source addresses.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Address {
    pub mac: [u8; 6],
    /// One of the constants below, or zeroes.
    pub reserved: [u8; 2],
}

impl Address {
    /// Value of `reserved` for the address of a service's backend, whether or not it is ready.
    /// Direct connections to such an address are checked for collisions with service connections.
    pub const BACKEND: [u8; 2] = [1, 0];
    /// In `prefixes`, marks a subnet that this host's gateway owns.
    pub const HOST_LAN: [u8; 2] = [0, 1];
    /// In a [router's table](PrefixKey::router_table), permits the source in frames for gateways.
    pub const TO_GATEWAYS: [u8; 2] = [0, 2];
    /// In a router's table, permits the source in all frames.
    pub const TO_ENDPOINTS: [u8; 2] = [0, 3];
}

/// Key of the `prefixes` LPM trie. The endpoint in the entry's [`Address`] may send from any
/// address in the prefix that has no entry in `addresses`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct PrefixKey {
    /// Number of significant bits in `first`: [`Self::VNI_BITS`] plus the length of the IP prefix.
    pub length: u32,
    pub first: AddressKey,
}

impl PrefixKey {
    pub const VNI_BITS: u32 = 32;
    /// The prefix length that matches exactly one address.
    pub const WHOLE: u32 = Self::VNI_BITS + 128;
    /// Maximum number of entries in `prefixes`.
    pub const MOST: usize = 16_384;

    /// Returns the value that replaces the VNI in the keys for the sources that the gateway of `node` may
    /// use as a router. No VNI has the highest bit.
    #[inline(always)]
    pub const fn router_table(node: u32) -> u32 {
        1 << 31 | node
    }
}
