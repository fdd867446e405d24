//! The maps `peers` and `vteps`, which describe the tunnels to the other nodes.

use bytemuck::{CheckedBitPattern, NoUninit, Pod, Zeroable};

/// Key of `peers` and `peer_stats`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct PeerKey {
    /// The peer's 20-bit node index.
    pub peer: u32,
}

/// Selects the SAs with which frames are sent to a peer. The BPF programs read these eight aligned
/// bytes with a single load, so they see either the old or the new state during a key switch, never
/// a mixture.
#[repr(C, align(8))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct TxState {
    /// Epoch of the SAs in `slot`. It is only informational, and the BPF programs do not use it.
    pub epoch: u32,
    /// The key slot whose IPsec SAs encrypt outgoing frames.
    pub slot: u8,
    /// Number of parallel SAs (lanes) in the key slot, from 1 to 16. 0 means that there is no live
    /// outbound SA, so frames of encrypted networks are dropped.
    pub lanes: u8,
    /// [`Self::IN_UDP`], or zeros for native ESP.
    pub reserved: [u8; 2],
}

impl TxState {
    /// The value of [`Self::reserved`] that sends ESP in UDP, as the `udp_paths` map describes.
    pub const IN_UDP: [u8; 2] = [1, 0];

    #[inline(always)]
    pub const fn is_in_udp(&self) -> bool {
        self.reserved[0] != 0
    }
}

/// Value of the `peers` map: the tunnel parameters for sending to one peer.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Peer {
    pub tx: TxState,
    /// The peer's VTEP address, used as the outer destination.
    pub vtep: [u8; 16],
    /// This node's VTEP address in the same IP family, used as the outer source.
    pub local_vtep: [u8; 16],
    /// Index of the interface through which unencrypted frames are sent to this peer.
    pub underlay_ifindex: u32,
    /// Maximum size of an outer IP packet on the path to this peer, in bytes.
    pub underlay_mtu: u32,
}

/// Key of the `vteps` map: an outer IP address.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct VtepKey {
    pub address: [u8; 16],
}

/// Whether a VTEP address belongs to this node or to a peer.
#[repr(u32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub enum VtepRole {
    Local = 1,
    Remote = 2,
}

/// Value of the `vteps` map: the node that owns a VTEP address.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub struct Vtep {
    pub role: VtepRole,
    /// Index of the node that owns the address, which may be this node.
    pub peer: u32,
}
