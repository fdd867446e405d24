//! The maps `services`, `backends` and `backend_stats`, which load-balance a virtual IP address
//! across endpoints.

use bytemuck::{Pod, Zeroable};

/// The MAC address shared by all service IP addresses. No endpoint may use it, so a single
/// comparison identifies the frames for services.
pub const SERVICE_MAC: [u8; 6] = [2, b's', b'v', b'c', 0, 0];

/// The first two bytes of every gateway's MAC address. Endpoints send packets for a service outside
/// their subnet to the gateway.
pub const GATEWAY_MAC: [u8; 2] = [2, b'g'];

/// An IP address, aligned so that the BPF programs can read it as two 64-bit words. IPv4 addresses
/// are IPv4-mapped.
#[repr(C, align(8))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct Ip {
    pub bytes: [u8; 16],
}

impl Ip {
    #[inline(always)]
    pub fn of(words: [u64; 2]) -> Self {
        bytemuck::cast(words)
    }

    #[inline(always)]
    pub fn words(&self) -> &[u64; 2] {
        bytemuck::cast_ref(self)
    }

    /// Returns 0 if and only if the addresses are equal. This is cheaper in BPF than `==`, which
    /// compares byte by byte.
    #[inline(always)]
    pub fn difference(&self, other: &Self) -> u64 {
        let ([a, b], [c, d]) = (self.words(), other.words());
        (a ^ c) | (b ^ d)
    }
}

/// Key of the `services` map: a service's address, network, port and protocol.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct ServiceKey {
    pub address: Ip,
    pub vni: u32,
    /// The service port. 0 matches any port that has no entry of its own.
    pub port: u16,
    /// IP protocol number: TCP, UDP, or ICMP, which covers echo requests over both IPv4 and
    /// IPv6.
    pub protocol: u16,
}

/// Value of the `services` map: the backends and load-balancing settings of a service port.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Service {
    /// ID of the service's backend list in the `backends` map.
    pub list: u64,
    /// Number of backends in the list.
    pub backends: u32,
    /// Destination port on the backends. If [`ServiceKey::port`] is 0, the value 0 keeps the port to
    /// which the client connected. For any other key, 0 means that each backend has
    /// [its own port](BackendKey::target_port_key).
    pub target_port: u16,
    /// Session affinity timeout, in units of two [ticks](super::Connection::tick) since the
    /// client's last connection. 0 disables session affinity.
    pub affinity: u16,
}

impl Service {
    /// Bit of [`Self::list`] that is set if none of the listed backends is ready. A refused
    /// connection is then not retried on another backend.
    pub const NONE_READY: u64 = 1 << 0;
    /// Bit that is clear in [`Self::list`]. The list whose ID also has this bit contains the
    /// service's draining backends, which keep their UDP flows but get no new connections.
    pub const DRAINING: u64 = 1 << 1;
}

impl ServiceKey {
    /// The initial size of `services`. The agent enlarges the map when necessary.
    pub const MOST: usize = 16_384;
}

/// Key of `backends`, whose value is an [`Ip`].
///
/// A list's ID is a hash of its addresses. Lists are immutable, so a BPF program never sees a
/// partial update. The addresses of a list are in ascending order of [`Ip::words`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct BackendKey {
    pub list: u64,
    /// Index within the list. Positions are consecutive, starting at 0.
    pub position: u64,
}

impl BackendKey {
    /// The initial size of `backends`, and twice the length of the longest list. The agent enlarges
    /// the map when necessary.
    pub const MOST: usize = 65_536;

    /// Returns the key of this backend's target port, which is the first of the value's
    /// [words](Ip::words). The entry exists only if the backends of the list have their own ports.
    /// The list's ID is then also a hash of those ports.
    #[inline(always)]
    #[must_use]
    pub const fn target_port_key(self) -> Self {
        Self {
            list: !self.list,
            position: self.position,
        }
    }
}

/// Key of `backend_stats`, whose value counts the connections that clients on this node have opened
/// to a backend.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct BackendStatsKey {
    pub service: Ip,
    pub backend: Ip,
    pub vni: u64,
}
