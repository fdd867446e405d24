//! The types of gossip records and the rules for validating their content.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use compact_str::CompactString;
use overlay_cluster::{
    ephemeral::EphemeralRecord,
    id::{EpochName, Generation, NodeId},
    rows::NodeRow,
};
use overlay_ebpf::abi::{Lane, MacAddr, Vni};
use overlay_primitives::address::list::Addresses;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::envelope::BootNonce;

/// Maximum number of IP addresses in one record.
pub const MAX_ADDRESSES: usize = 8;
/// Maximum length of an endpoint name in bytes. It equals the limit for a DNS label.
pub const MAX_NAME_LEN: usize = 63;
/// Maximum length of the software version string, in bytes.
pub const MAX_SOFTWARE_LEN: usize = 32;

/// The version of a record. Versions order all records of one owner, including across agent
/// restarts.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct RecordVersion {
    pub generation: Generation,
    pub counter: u64,
}

impl RecordVersion {
    /// The maximum value of both the generation and the counter.
    ///
    /// No node reaches it in practice: that would take one restart per millisecond for 8,900 years.
    /// It is also far below `u64::MAX`, so a node can increment the version of any record
    /// attributed to it without overflow.
    pub const LIMIT: u64 = 1 << 48;

    pub const fn is_out_of_range(self) -> bool {
        self.generation.0 > Self::LIMIT || self.counter > Self::LIMIT
    }
}

impl fmt::Display for RecordVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation, self.counter)
    }
}

/// The record in which a node announces its addresses. The generation in the record's version
/// identifies the agent run that wrote it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The underlay addresses of the node's VXLAN tunnel endpoint. Never empty.
    pub vteps: Vec<IpAddr>,
    /// The address at which the node listens: UDP for gossip, TCP for mutual TLS.
    pub control: SocketAddr,
    /// The version of the node's agent, for display.
    pub software: String,
    /// The boot nonce from which the key of the node's datagrams is derived.
    pub boot: BootNonce,
}

/// The record that announces an endpoint, which is a container's interface in a network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EndpointRecord {
    pub vni: Vni,
    pub mac: MacAddr,
    /// The endpoint's IP addresses. Never empty.
    pub ips: Addresses,
    /// The endpoint's name as a DNS label, or empty if it has no name.
    pub name: CompactString,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordBody {
    Node(NodeRecord),
    Endpoint(EndpointRecord),
    /// The node's ephemeral X25519 public key for one epoch.
    Ephemeral(EphemeralRecord),
    /// An extensible row. New releases add their data as rows instead of adding variants here.
    Row(NodeRow),
}

/// Identifies a record among those of its owner. An owner has at most one record per key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RecordKey {
    Node,
    Endpoint {
        vni: Vni,
        mac: MacAddr,
    },
    Ephemeral {
        epoch: EpochName,
    },
    Floor,
    /// A row, identified by the hash of its key
    /// ([`RowKey::hash`](overlay_cluster::rows::RowKey::hash)).
    Row([u8; 16]),
}

impl RecordKey {
    /// Returns the record's position in the order in which anti-entropy transfers records.
    ///
    /// The floor record comes last. It invalidates old records, so their replacements must arrive
    /// first.
    pub fn sync_position(&self) -> u64 {
        if *self == Self::Floor {
            return u64::MAX;
        }
        let bytes = postcard::to_vec(self).expect("a key has an encoding");
        let hash: [u8; 32] = Sha256::digest(bytes).into();
        let mut prefix = [0; 8];
        prefix.copy_from_slice(&hash[..8]);
        u64::from_be_bytes(prefix) >> 1
    }
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("node"),
            Self::Endpoint { vni, mac } => write!(f, "endpoint {mac} of network {vni}"),
            Self::Ephemeral { epoch } => write!(f, "public key for key version (epoch) {epoch}"),
            Self::Floor => f.write_str("floor"),
            Self::Row(hash) => write!(f, "row {:032x}", u128::from_be_bytes(*hash)),
        }
    }
}

impl RecordBody {
    pub fn key(&self) -> RecordKey {
        match self {
            Self::Node(_) => RecordKey::Node,
            Self::Endpoint(endpoint) => RecordKey::Endpoint {
                vni: endpoint.vni,
                mac: endpoint.mac,
            },
            Self::Ephemeral(ephemeral) => RecordKey::Ephemeral {
                epoch: ephemeral.epoch,
            },
            Self::Row(row) => RecordKey::Row(row.key.hash()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordContent {
    Live(RecordBody),
    /// A tombstone, which marks the record with this key as deleted.
    Deleted(RecordKey),
    /// Invalidates all of the owner's records whose version is lower than the given one. A floor
    /// allows tombstones to be discarded, see [`crate::store`].
    Floor(RecordVersion),
}

impl RecordContent {
    pub fn key(&self) -> RecordKey {
        match self {
            Self::Live(body) => body.key(),
            Self::Deleted(key) => *key,
            Self::Floor(_) => RecordKey::Floor,
        }
    }

    pub const fn body(&self) -> Option<&RecordBody> {
        match self {
            Self::Live(body) => Some(body),
            Self::Deleted(_) | Self::Floor(_) => None,
        }
    }

    pub fn into_body(self) -> Option<RecordBody> {
        match self {
            Self::Live(body) => Some(body),
            Self::Deleted(_) | Self::Floor(_) => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub owner: NodeId,
    pub version: RecordVersion,
    pub content: RecordContent,
}

/// The reason why the content of a record is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordValidationError {
    /// The generation or the counter exceeds [`RecordVersion::LIMIT`].
    #[error("record version {0} is out of range: each part is limited to {limit}", limit = RecordVersion::LIMIT)]
    Version(RecordVersion),
    /// The record has no IP address, or more than [`MAX_ADDRESSES`].
    #[error("the record has {0} addresses, but must have 1 to {MAX_ADDRESSES}")]
    Addresses(usize),
    /// The address is multicast, unspecified or broadcast.
    #[error("address {0} is not a unicast address")]
    NotUnicast(IpAddr),
    /// The control address has port zero.
    #[error("control address {0} has no port")]
    NoPort(SocketAddr),
    /// The name is not a DNS label.
    #[error(
        "the endpoint name is not a valid DNS label: it must be empty or have 1 to {MAX_NAME_LEN} \
         letters, digits, hyphens and underscores"
    )]
    Name,
    /// The software version is too long or not printable.
    #[error(
        "the software version is longer than {MAX_SOFTWARE_LEN} bytes or is not printable ASCII"
    )]
    Software,
    /// The MAC address is a multicast address or all zeros.
    #[error("MAC address {0} is a multicast address or all zeros")]
    Mac(MacAddr),
    /// The ephemeral public key is all zeros. This is a point of small order, so the shared secret
    /// would be zero.
    #[error("the public key from which encryption keys are derived is all zeros")]
    ZeroKey,
    /// The number of SA lanes is outside the range 1 to 16.
    #[error("the record specifies {0} lanes (IPsec keys used in parallel), but a pair of nodes must \
         have 1 to {max}", max = Lane::COUNT)]
    Lanes(u8),
    /// The record is a tombstone for the owner's floor record. Deleting the floor record would
    /// allow deleted records to reappear.
    #[error(
        "the record deletes a node's floor record, which must always exist because it marks the \
         node's older announcements as outdated"
    )]
    DeletedFloor,
    /// The floor is higher than the version of the floor record itself, so it would invalidate the
    /// owner's future records.
    #[error(
        "the record marks all versions below {floor} as outdated, which includes its own version \
         {version}"
    )]
    FloorAboveVersion {
        floor: RecordVersion,
        version: RecordVersion,
    },
}

impl Record {
    pub fn validate(&self) -> Result<(), RecordValidationError> {
        if self.version.is_out_of_range() {
            return Err(RecordValidationError::Version(self.version));
        }
        match &self.content {
            RecordContent::Live(RecordBody::Node(node)) => {
                validate_addresses(&node.vteps)?;
                validate_unicast(node.control.ip())?;
                if node.control.port() == 0 {
                    return Err(RecordValidationError::NoPort(node.control));
                }
                let printable = |byte: u8| byte.is_ascii_graphic() || byte == b' ';
                if node.software.len() > MAX_SOFTWARE_LEN || !node.software.bytes().all(printable) {
                    return Err(RecordValidationError::Software);
                }
                Ok(())
            }
            RecordContent::Live(RecordBody::Endpoint(endpoint)) => {
                validate_addresses(&endpoint.ips)?;
                if endpoint.mac.is_multicast() || endpoint.mac.0 == [0; 6] {
                    return Err(RecordValidationError::Mac(endpoint.mac));
                }
                let name = endpoint.name.as_bytes();
                let inner = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
                if name.len() > MAX_NAME_LEN
                    || !name.iter().all(inner)
                    || name.first() == Some(&b'-')
                    || name.last() == Some(&b'-')
                {
                    return Err(RecordValidationError::Name);
                }
                Ok(())
            }
            RecordContent::Live(RecordBody::Ephemeral(ephemeral)) => {
                if *ephemeral.public.as_bytes() == [0; 32] {
                    return Err(RecordValidationError::ZeroKey);
                }
                match u32::from(ephemeral.lanes) {
                    1..=Lane::COUNT => Ok(()),
                    _ => Err(RecordValidationError::Lanes(ephemeral.lanes)),
                }
            }
            // Rows are opaque to gossip. The code that reads a row validates its fields.
            RecordContent::Live(RecordBody::Row(_)) => Ok(()),
            RecordContent::Deleted(RecordKey::Floor) => Err(RecordValidationError::DeletedFloor),
            RecordContent::Deleted(_) => Ok(()),
            RecordContent::Floor(floor) if *floor > self.version => {
                Err(RecordValidationError::FloorAboveVersion {
                    floor: *floor,
                    version: self.version,
                })
            }
            RecordContent::Floor(_) => Ok(()),
        }
    }
}

fn validate_addresses(addresses: &[IpAddr]) -> Result<(), RecordValidationError> {
    if addresses.is_empty() || addresses.len() > MAX_ADDRESSES {
        return Err(RecordValidationError::Addresses(addresses.len()));
    }
    addresses
        .iter()
        .try_for_each(|address| validate_unicast(*address))
}

fn validate_unicast(address: IpAddr) -> Result<(), RecordValidationError> {
    let broadcast = matches!(address, IpAddr::V4(v4) if v4.is_broadcast());
    if address.is_unspecified() || address.is_multicast() || broadcast {
        return Err(RecordValidationError::NotUnicast(address));
    }
    Ok(())
}

/// Returns whether `name` has 1 to [`MAX_NAME_LEN`] ASCII letters, digits or `extra_chars`, and
/// neither starts nor ends with a hyphen.
pub fn is_dns_label(name: &str, extra_chars: &[u8]) -> bool {
    let inner = |byte: u8| byte.is_ascii_alphanumeric() || extra_chars.contains(&byte);
    (1..=MAX_NAME_LEN).contains(&name.len())
        && name.bytes().all(inner)
        && !name.starts_with('-')
        && !name.ends_with('-')
}
