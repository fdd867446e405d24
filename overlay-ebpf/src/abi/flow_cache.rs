//! The flow cache: `sent_flows`, `received_flows` and `next_hops` store the lookup results of one
//! frame for the later frames of the same flow.
//!
//! A BPF program reads the `generation` map before it looks up the other maps, and stores that
//! generation with the results. The agent advances the generation after every write to those maps,
//! which invalidates all cached flows.
//!
//! Only the BPF programs read and write the cache entries. A release that changes the contents of
//! the entries must rename the maps, because programs of both releases run during an upgrade.

use bytemuck::{Pod, Zeroable};

use super::{Network, Peer};
use crate::packet::flow_key::FlowKey;

/// Number of entries per CPU in each of `sent_flows` and `received_flows`. The caches are
/// direct-mapped, so a flow evicts any other flow whose key has the same index.
pub const FLOWS: usize = 1 << 10;
/// Number of entries per CPU in `next_hops`.
pub const NEXT_HOPS: usize = 1 << 8;

/// The bit that is flipped in a cache entry's `generation` while flow monitoring counts the frames
/// that use the entry. Other flows then need no separate test for monitoring.
pub const COUNTED_GENERATION: u64 = 1 << 62;

/// Value of `sent_flows`: the cached forwarding decision for frames from a local endpoint to one
/// destination MAC address.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct SentFlow {
    /// The value of the `generation` map before the first lookup, or 0 if the results must not be
    /// reused.
    pub generation: u64,
    /// The flow's key. Its `origin` part is the interface index of the sending device.
    pub key: FlowKey,
    pub vni: u32,
    pub network: Network,
    /// Interface index of a local destination's host-side device, or 0 otherwise. The sign bit is
    /// set if the destination's network has services.
    pub ifindex: u32,
    /// Node index of the peer that hosts the destination, or 0 otherwise. For multicast, both this
    /// field and `ifindex` are 0.
    pub peer_index: u32,
    /// Nonzero if the flow's connections are checked for collisions with service connections. The
    /// `generation` of such a flow is inverted, so that other flows need not test this field.
    pub reserved: u32,
    /// A copy of the destination peer's entry in `peers`.
    pub peer: Peer,
}

/// Value of `received_flows`: the cached delivery decision for a flow of frames from a peer.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct ReceivedFlow {
    /// The value of the `generation` map before the first lookup.
    pub generation: u64,
    /// The flow's key. Its `origin` part is the VNI.
    pub key: FlowKey,
    /// The outer source and destination addresses, copied verbatim from the IPv4 header.
    pub vteps: u64,
    /// SPI of the SA through which the frames arrived, or 0 for unencrypted frames.
    pub spi: u32,
    /// Node index of the peer.
    pub peer: u32,
    /// Interface index of the destination endpoint's host-side device, combined with delivery flags
    /// in the upper bits.
    pub ifindex: u32,
    pub reserved: u32,
}

/// Value of `next_hops`: the cached result of the kernel's route and neighbour lookup for a peer.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct NextHop {
    /// Time of the lookup, from [`Self::moment_of`]. Entries expire by time because routes can
    /// change without the agent advancing the generation.
    pub moment: u64,
    /// The cache key: [`Peer::vtep`] and [`Peer::local_vtep`].
    pub vteps: [u64; 4],
    pub ifindex: u32,
    /// Maximum size of an outer IP packet on this route, in bytes.
    pub mtu: u32,
    pub destination_mac: [u16; 3],
    pub source_mac: [u16; 3],
    pub reserved: u32,
}

impl NextHop {
    /// Converts nanoseconds to a coarse timestamp that changes every 17 ms. This bounds how long a
    /// route change can go unnoticed.
    #[inline(always)]
    pub const fn moment_of(nanoseconds: u64) -> u64 {
        nanoseconds >> 24
    }
}
