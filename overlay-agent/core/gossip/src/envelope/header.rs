//! The 49-byte cleartext header of a gossip datagram.

use std::fmt;

use data_encoding::HEXLOWER;
use overlay_cluster::id::{EpochName, NodeId};
use serde::{Deserialize, Serialize};

pub const HEADER_LEN: usize = 49;

/// The version of the datagram format that this release supports.
pub(super) const VERSION: u8 = 1;

/// 128 random bits that an agent generates at every start. The key that encrypts the agent's
/// datagrams is derived from this nonce, the node id and the epoch's secret.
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

/// Identifies an epoch in a datagram header.
///
/// Unlike [`EpochName`], it omits the hash of the secrets, because a wrong secret already fails
/// authentication.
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

/// An error from parsing the header of a gossip datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The datagram is too short to hold a header, one payload byte and an authentication tag.
    #[error(
        "the gossip datagram is too short ({0} bytes): another program may be sending to this \
         port"
    )]
    TooShort(usize),
    /// The datagram exceeds the maximum datagram size.
    #[error("the gossip datagram is too large: {0} bytes, and the limit is {limit}", limit = super::MAX_DATAGRAM_LEN)]
    TooLong(usize),
    /// This agent does not support the datagram's format version.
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

    /// Splits a datagram into the decoded header, the raw header (the AEAD's associated data), and
    /// the ciphertext with its tag.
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

/// Copies a header field into an array. Panics unless `bytes` has exactly `N` bytes.
fn to_array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let mut array = [0; N];
    array.copy_from_slice(bytes);
    array
}
