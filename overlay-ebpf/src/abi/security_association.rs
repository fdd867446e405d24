//! The `sas` map, which records the peer, key epoch, key slot and lane of each installed IPsec SA.
//! It contains no key material.

use bytemuck::{CheckedBitPattern, NoUninit, Pod, Zeroable};

/// Key of the `sas` map, which identifies an SA by its SPI and its receiving node.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct SecurityAssociationKey {
    /// The SPI in host byte order.
    pub spi: u32,
    /// Index of the receiving node. The SPI alone is ambiguous, because a sender uses the same SPI
    /// for all of its peers.
    pub receiver: u32,
}

/// Direction of an SA from this node's point of view.
#[repr(u32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub enum SaDirection {
    Out = 1,
    In = 2,
}

/// Value of the `sas` map: the metadata of an installed SA.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, NoUninit, CheckedBitPattern)]
pub struct SecurityAssociation {
    pub direction: SaDirection,
    /// Index of the node at the other end of the SA.
    pub peer: u32,
    pub epoch: u32,
    pub slot: u8,
    pub lane: u8,
    pub reserved: [u8; 2],
    /// Generation (agent start count) of the sending node when the key was agreed.
    pub sender_generation: u64,
    pub receiver_generation: u64,
    /// The first bytes of the SHA-256 hash of the keying material, which identify the key without
    /// revealing it.
    pub key_id: [u8; 8],
}
