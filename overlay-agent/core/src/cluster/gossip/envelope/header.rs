//! The header of a datagram, 49 bytes that are not encrypted.

use std::fmt;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::cluster::id::{EpochName, NodeId};

pub const HEADER_LEN: usize = 49;

/// The version that this release writes and reads.
pub(super) const VERSION: u8 = 1;

/// 128 random bits that each start of an agent draws. The node id and these bits determine the key
/// of its datagrams.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BootNonce([u8; 16]);

impl BootNonce {
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Debug for BootNonce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_display(&self.0).fmt(f)
    }
}

/// The name of an epoch in a header. It omits the hash of the secret, because a wrong secret fails
/// the check of the tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EpochId {
    pub incarnation: u32,
    pub number: u32,
}

impl From<EpochName> for EpochId {
    fn from(name: EpochName) -> Self {
        Self {
            incarnation: name.incarnation,
            number: name.number,
        }
    }
}

impl fmt::Display for EpochId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.incarnation, self.number)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EnvelopeHeader {
    pub epoch: EpochId,
    pub sender: NodeId,
    pub boot: BootNonce,
    pub counter: u64,
}

/// Why bytes are not a gossip datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The datagram is too short for a header, one byte and a tag.
    #[error(
        "the gossip datagram is too short ({0} bytes): another program may be sending to this \
         port"
    )]
    TooShort(usize),
    /// The datagram is longer than any node sends.
    #[error("the gossip datagram is too large: {0} bytes, and the limit is {limit}", limit = super::MAX_DATAGRAM_LEN)]
    TooLong(usize),
    /// The datagram has a version that this agent does not read.
    #[error(
        "the gossip datagram has protocol version {0}, but this agent supports version \
         {VERSION}: upgrade the older agent"
    )]
    Version(u8),
}

impl EnvelopeHeader {
    pub fn encode(&self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        bytes[0] = VERSION;
        bytes[1..5].copy_from_slice(&self.epoch.incarnation.to_be_bytes());
        bytes[5..9].copy_from_slice(&self.epoch.number.to_be_bytes());
        bytes[9..25].copy_from_slice(self.sender.as_bytes());
        bytes[25..41].copy_from_slice(self.boot.as_bytes());
        bytes[41..].copy_from_slice(&self.counter.to_be_bytes());
        bytes
    }

    /// Splits a datagram into the decoded header, its bytes as associated data, and the sealed
    /// part.
    pub fn split(datagram: &[u8]) -> Result<(Self, &[u8; HEADER_LEN], &[u8]), HeaderError> {
        if datagram.len() > super::MAX_DATAGRAM_LEN {
            return Err(HeaderError::TooLong(datagram.len()));
        }
        let Some((bytes, sealed)) = datagram.split_first_chunk::<HEADER_LEN>() else {
            return Err(HeaderError::TooShort(datagram.len()));
        };
        if sealed.len() <= super::TAG_LEN {
            return Err(HeaderError::TooShort(datagram.len()));
        }
        if bytes[0] != VERSION {
            return Err(HeaderError::Version(bytes[0]));
        }
        let header = Self {
            epoch: EpochId {
                incarnation: u32::from_be_bytes(to_array(&bytes[1..5])),
                number: u32::from_be_bytes(to_array(&bytes[5..9])),
            },
            sender: NodeId::from_bytes(to_array(&bytes[9..25])),
            boot: BootNonce(to_array(&bytes[25..41])),
            counter: u64::from_be_bytes(to_array(&bytes[41..])),
        };
        Ok((header, bytes, sealed))
    }
}

/// Copies a field of the header, whose length is that of the result.
fn to_array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let mut array = [0; N];
    array.copy_from_slice(bytes);
    array
}
