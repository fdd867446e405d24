//! `generation`, `sent_flows`, `received_flows`, `next_hops`: what a look-up answered for one frame, for
//! the next ones of its flow.
//!
//! A program reads the generation before it asks the other maps, and keeps it with their answers; the agent
//! advances it after every write to them. So answers are good until anything changes.
//!
//! Only programs write and read the entries. A release that keeps something else in them gives the maps
//! other names: while a host is updated, programs of both run.

use bytemuck::{Pod, Zeroable};

use super::{Network, Peer};
use crate::packet::flow_key::FlowKey;

/// Entries of `sent_flows` and of `received_flows` on each CPU. A flow's key says which one it has; there it
/// pushes out another.
pub const FLOWS: usize = 1 << 10;
/// Entries of `next_hops` on each CPU.
pub const NEXT_HOPS: usize = 1 << 8;

/// Value of `sent_flows`: what an endpoint's frames to one MAC may do.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct SentFlow {
    /// `generation` before the first look-up; 0 if the answers were for one frame only.
    pub generation: u64,
    /// With the device that the frames come from.
    pub key: FlowKey,
    pub vni: u32,
    pub network: Network,
    /// Host-side device of a local destination, else 0; with the sign bit where its network has services.
    pub ifindex: u32,
    /// Node index of the peer that has the destination, else 0. Both are 0 for multicast.
    pub peer_index: u32,
    pub reserved: u32,
    /// The peer's entry of `peers`.
    pub peer: Peer,
}

/// Value of `received_flows`: which endpoint gets a peer's frames.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct ReceivedFlow {
    /// `generation` before the first look-up.
    pub generation: u64,
    /// With the VNI.
    pub key: FlowKey,
    /// Outer source and destination, as they stand in the IPv4 header.
    pub vteps: u64,
    /// SA that the frames came by, 0 for cleartext.
    pub spi: u32,
    /// Node index of the peer.
    pub peer: u32,
    /// Host-side device of the endpoint, with bits for what else its frames need.
    pub ifindex: u32,
    pub reserved: u32,
}

/// Value of `next_hops`: what the kernel's routes and neighbours answered for a peer.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct NextHop {
    /// [`Self::moment_of`] the look-up: routes change without the agent.
    pub moment: u64,
    /// [`Peer::vtep`] and [`Peer::local_vtep`].
    pub vteps: [u64; 4],
    pub ifindex: u32,
    /// Longest outer IP packet that the path takes, bytes.
    pub mtu: u32,
    pub destination_mac: [u16; 3],
    pub source_mac: [u16; 3],
    pub reserved: u32,
}

impl NextHop {
    /// The part of the clock that stays the same for 17 ms: the longest that a change of routes goes unseen.
    #[inline(always)]
    pub const fn moment_of(nanoseconds: u64) -> u64 {
        nanoseconds >> 24
    }
}
