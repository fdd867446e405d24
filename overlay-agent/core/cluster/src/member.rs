//! The entry that the cluster state holds for each member: its key, role and addresses.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use data_encoding::HEXLOWER;
use ed25519_dalek::VerifyingKey;
use overlay_ebpf::abi::PeerIndex;
use serde::{Deserialize, Serialize};

pub use crate::identity::Role;
use overlay_primitives::{
    address::{
        family::host_prefix,
        subnet::{SpecialUse, special_use},
    },
    diagnostic::REMEDY,
    time::Timestamp,
};

use crate::{
    id::NodeId,
    names::{Labels, NodeName, SoftwareVersion},
};

/// Whether a node accepts new endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Availability {
    Active,
    /// The node keeps its existing endpoints, but is not allocated any more address blocks.
    Drain,
}

/// Whether a member is still in the cluster or has left it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    Present,
    /// The member has left. It keeps its name and index until it is removed, and may rejoin.
    Left {
        at: Timestamp,
    },
}

/// A node's 32-byte Ed25519 public key (RFC 8032 section 5.1.2). It is guaranteed to be a valid
/// curve point and not a weak key, whose signatures could be forged.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "[u8; 32]", into = "[u8; 32]")]
pub struct MemberKey(VerifyingKey);

/// The error for bytes that are not a valid Ed25519 public key, or that are a weak key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a valid Ed25519 public key, or is a weak key{REMEDY}generate a new node key")]
pub struct InvalidMemberKey(String);

impl MemberKey {
    pub fn new(bytes: [u8; 32]) -> Result<Self, InvalidMemberKey> {
        VerifyingKey::from_bytes(&bytes)
            .ok()
            .filter(|key| !key.is_weak())
            .map(Self)
            .ok_or_else(|| InvalidMemberKey(HEXLOWER.encode(&bytes)))
    }

    pub fn verifying_key(&self) -> &VerifyingKey {
        &self.0
    }

    /// Returns the node id that is derived from this key.
    pub fn id(&self) -> NodeId {
        NodeId::of(&self.0)
    }
}

impl TryFrom<[u8; 32]> for MemberKey {
    type Error = InvalidMemberKey;

    fn try_from(bytes: [u8; 32]) -> Result<Self, InvalidMemberKey> {
        Self::new(bytes)
    }
}

impl From<MemberKey> for [u8; 32] {
    fn from(key: MemberKey) -> Self {
        key.0.to_bytes()
    }
}

impl fmt::Debug for MemberKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(self.0.as_bytes()))
    }
}

/// The underlay addresses of a node's VXLAN tunnel endpoint, at most one per address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Vteps {
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
}

impl Vteps {
    pub fn iter(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let v4 = self.v4.map(IpAddr::from);
        let v6 = self.v6.map(IpAddr::from);
        v4.into_iter().chain(v6)
    }

    /// Returns the VTEP that has the same address family as `other`.
    pub fn same_family_as(&self, other: IpAddr) -> Option<IpAddr> {
        self.iter()
            .find(|address| address.is_ipv4() == other.is_ipv4())
    }
}

impl FromIterator<IpAddr> for Vteps {
    /// Keeps only the last address of each family.
    fn from_iter<I: IntoIterator<Item = IpAddr>>(addresses: I) -> Self {
        let mut vteps = Self::default();
        for address in addresses {
            match address {
                IpAddr::V4(v4) => vteps.v4 = Some(v4),
                IpAddr::V6(v6) => vteps.v6 = Some(v6),
            }
        }
        vteps
    }
}

/// A node's addresses and software version. The node itself keeps these values up to date.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    pub vteps: Vteps,
    /// The address at which the node's agent accepts mutual TLS and gossip.
    pub control: SocketAddr,
    pub software: SoftwareVersion,
}

/// The reason why a node's advertised addresses are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ContactError {
    /// The node has no VTEP address, so it cannot send or receive overlay traffic.
    #[error("the node has no VTEP address{REMEDY}advertise one with `--advertise`")]
    NoVtep,
    /// The address is in a special-use range, so other hosts cannot reach it.
    #[error(
        "{address} is in the {what} address range{REMEDY}advertise an address that the other \
         nodes can reach"
    )]
    Special { address: IpAddr, what: SpecialUse },
    /// The control address has port 0.
    #[error("control address {0} has no port{REMEDY}specify a port")]
    NoPort(SocketAddr),
    /// The control address has an IPv6 scope id or flow information, which other hosts cannot use.
    #[error(
        "control address {0} has an IPv6 scope ID, which is valid only on its own \
         host{REMEDY}advertise a global or unique local address"
    )]
    Scoped(SocketAddr),
}

impl Contact {
    pub fn check(&self) -> Result<(), ContactError> {
        if self.vteps.iter().next().is_none() {
            return Err(ContactError::NoVtep);
        }
        for address in self.vteps.iter().chain([self.control.ip()]) {
            if let Some(what) = special_use(&host_prefix(address)) {
                return Err(ContactError::Special { address, what });
            }
        }
        if self.control.port() == 0 {
            return Err(ContactError::NoPort(self.control));
        }
        match self.control {
            // Serialization drops the scope id and the flow information, so allowing them could
            // cause the managers' states to diverge.
            SocketAddr::V6(v6) if v6.scope_id() != 0 || v6.flowinfo() != 0 => {
                Err(ContactError::Scoped(self.control))
            }
            SocketAddr::V4(_) | SocketAddr::V6(_) => Ok(()),
        }
    }

    /// Returns the addresses at which the node runs. `private` is the host's own address, if the
    /// member list has a different one.
    pub fn running_at(&self, private: Option<SocketAddr>) -> Self {
        let Some(private) = private else {
            return self.clone();
        };
        Self {
            vteps: [private.ip()].into_iter().collect(),
            control: private,
            software: self.software.clone(),
        }
    }

    /// Returns a placeholder contact for a node whose address has been taken over by another host.
    ///
    /// The placeholder is a unique local address (RFC 4193) derived from the node id, and no host
    /// uses it.
    pub fn to_placeholder(&self, node: &NodeId) -> Self {
        let address = placeholder_address(node);
        Self {
            vteps: [address].into_iter().collect(),
            control: SocketAddr::new(address, self.control.port()),
            software: self.software.clone(),
        }
    }

    pub fn is_placeholder(&self, node: &NodeId) -> bool {
        self.control.ip() == placeholder_address(node)
    }

    /// Iterates over the node's VTEPs and its control IP address.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.vteps.iter().chain([self.control.ip()])
    }
}

fn placeholder_address(node: &NodeId) -> IpAddr {
    let mut bytes = *node.as_bytes();
    bytes[0] = 0xfd;
    bytes.into()
}

/// A node's entry in the member list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    /// The node's peer index. It is assigned once and is never reused for another node.
    pub index: PeerIndex,
    pub name: NodeName,
    pub key: MemberKey,
    pub role: Role,
    pub availability: Availability,
    pub presence: Presence,
    pub contact: Contact,
    pub labels: Labels,
    /// The time of the node's latest join. Certificates issued before it belong to an earlier
    /// membership and are rejected.
    pub joined: Timestamp,
}

impl ClusterMember {
    pub fn is_present(&self) -> bool {
        self.presence == Presence::Present
    }

    pub fn is_manager(&self) -> bool {
        self.is_present() && self.role == Role::Manager
    }
}

#[cfg(test)]
mod tests {
    use ed25519_dalek::SigningKey;

    use super::*;

    #[test]
    fn key_determines_node_id_and_weak_keys_are_rejected() {
        let key = SigningKey::from_bytes(&[7; 32]).verifying_key();
        let node = MemberKey::new(key.to_bytes()).expect("a key");
        assert_eq!(node.id(), NodeId::of(&key));
        let mut identity = [0; 32];
        identity[0] = 1;
        assert!(MemberKey::new(identity).is_err(), "a point of order 1");
        let bytes = postcard::to_vec(&identity).expect("encodes");
        assert!(postcard::from_bytes::<MemberKey>(&bytes).is_err());
    }

    #[test]
    fn node_contact_addresses_must_be_routable() {
        let contact = |vteps: &[&str], control: &str| Contact {
            vteps: vteps
                .iter()
                .map(|text| text.parse::<IpAddr>().expect("an address"))
                .collect(),
            control: control.parse().expect("an address"),
            software: SoftwareVersion::new("0.5.0").expect("a version"),
        };
        let check = |vteps, control| contact(vteps, control).check();
        assert_eq!(
            check(&["192.0.2.1", "2001:db8::1"], "192.0.2.1:7946"),
            Ok(())
        );
        assert_eq!(check(&[], "192.0.2.1:7946"), Err(ContactError::NoVtep));
        assert!(check(&["127.0.0.1"], "192.0.2.1:7946").is_err());
        assert!(check(&["192.0.2.1"], "0.0.0.0:7946").is_err());
        assert!(check(&["192.0.2.1"], "192.0.2.1:0").is_err());
        assert!(check(&["192.0.2.1"], "[2001:db8::1%3]:7946").is_err());
        assert!(check(&["192.0.2.1"], "[fe80::1%3]:7946").is_err());
    }
}
