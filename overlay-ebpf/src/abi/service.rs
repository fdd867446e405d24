//! `services`, `backends`, `backend_stats`: one address for many endpoints.

use bytemuck::{Pod, Zeroable};

/// The MAC of every service's addresses. No endpoint has it, so one comparison tells the frames for services.
pub const SERVICE_MAC: [u8; 6] = [2, b's', b'v', b'c', 0, 0];

/// How the MAC of every gateway begins. Endpoints send there what is for a service outside their subnet.
pub const GATEWAY_MAC: [u8; 2] = [2, b'g'];

/// An address, an IPv4 one as IPv4-mapped, that programs read in two words.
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

    /// 0 if both are the same: `==` compares byte by byte.
    #[inline(always)]
    pub fn difference(&self, other: &Self) -> u64 {
        let ([a, b], [c, d]) = (self.words(), other.words());
        (a ^ c) | (b ^ d)
    }
}

/// Key of `services`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct ServiceKey {
    pub address: Ip,
    pub vni: u32,
    /// 0 is each that has no entry of its own.
    pub port: u16,
    /// TCP, UDP, or ICMP for the echo requests of both families.
    pub protocol: u16,
}

/// Value of `services`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Service {
    /// Its list in `backends`.
    pub list: u64,
    /// Length of that list.
    pub backends: u32,
    /// Port of the backends; 0 is the one that the client asked for.
    pub target_port: u16,
    /// For how many pairs of [ticks](super::Connection::tick) after its last one a client's connections stay together; 0
    /// if they do not.
    pub affinity: u16,
}

impl ServiceKey {
    /// Entries of the map.
    pub const MOST: usize = 16_384;
}

/// Key of `backends`, whose value is an [`Ip`].
///
/// A list is named by a hash of its addresses and never changes, so that no program sees half of a change. Its
/// addresses ascend by [`Ip::words`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct BackendKey {
    pub list: u64,
    /// From 0, without gaps.
    pub position: u64,
}

impl BackendKey {
    /// Entries of the map. The agent fills half of it, because new lists come before the old ones go.
    pub const MOST: usize = 65_536;
}

/// Key of `backend_stats`, whose value counts the connections that clients of this node have opened.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct BackendStatsKey {
    pub service: Ip,
    pub backend: Ip,
    pub vni: u64,
}
