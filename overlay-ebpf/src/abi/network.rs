//! The per-network maps: `networks` (settings), `memberships` (participating peers) and
//! `flood_lists` (broadcast and multicast targets).

use bytemuck::{CheckedBitPattern, NoUninit, Pod, Zeroable};

use super::Location;

/// Key of the `networks` map.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct NetworkKey {
    pub vni: u32,
}

/// Value of the `networks` map. Traffic with a VNI that has no entry is dropped in both directions.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Network {
    /// A bitwise OR of [`NetworkFlags`].
    pub flags: u32,
    /// Maximum size of an inner IP packet, in bytes.
    pub mtu: u32,
}

/// Bits of [`Network::flags`].
pub struct NetworkFlags;

impl NetworkFlags {
    /// The network's frames are sent only as ESP, and are accepted only after IPsec decryption.
    pub const ENCRYPTED: u32 = 1 << 0;
    /// Broadcast and multicast frames are replicated to each of the network's targets in
    /// `flood_lists`.
    pub const REPLICATE: u32 = 1 << 1;
    /// The network has services, so a frame for an endpoint may be a backend's reply that needs
    /// reverse translation.
    pub const SERVICES: u32 = 1 << 2;
    /// A local endpoint is a backend of a published service, so a peer's gateway may send frames
    /// from external addresses to the ports in `published_ports`.
    pub const PUBLISHED: u32 = 1 << 3;
    /// A policy selects a local endpoint of the network. Without this flag, the BPF programs ignore
    /// the network's entries in `policy_targets`.
    pub const POLICIES: u32 = 1 << 4;
    /// The cluster is turning the network's encryption on. Frames are accepted both as cleartext and
    /// as ESP, and [`Self::ENCRYPTED`] only selects how they are sent.
    pub const MIXED: u32 = 1 << 5;
}

/// Key of `memberships`: a peer that hosts endpoints of a network.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct MembershipKey {
    pub vni: u32,
    pub peer: u32,
}

/// Value of `memberships`: the number of endpoints that the peer hosts in the network.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Membership {
    pub endpoints: u32,
}

/// Key of `flood_lists`. A network's targets have consecutive positions, starting at 0.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct FloodKey {
    pub vni: u32,
    pub position: u32,
}

/// Value of `flood_lists`: a local endpoint or a peer that gets a copy of each broadcast or
/// multicast frame. Local targets come before remote targets.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub struct FloodTarget {
    pub location: Location,
    /// Interface index of a local endpoint's host-side device, or 0 for a remote target.
    pub ifindex: u32,
    /// Node index of a remote target, or 0 for a local target.
    pub peer: u32,
}

/// Maximum number of targets in a network's flood list. The verifier requires a bound on the
/// replication loop.
pub const FLOOD_TARGETS_MAX: u32 = 64;
