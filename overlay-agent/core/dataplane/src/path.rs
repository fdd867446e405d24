//! Identifies the data paths to a peer, and derives the addresses of their [probe
//! endpoints](super::probes).

use std::net::Ipv4Addr;

use overlay_ebpf::abi::{MacAddr, PeerIndex, Vni};

use super::endpoint_name::host_device_name;

/// Whether a data path carries unencrypted or encrypted networks. All networks of one kind take the
/// same path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathKind {
    Plain,
    Encrypted,
}

/// Identifies a data path by its peer and its kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PathId {
    pub peer: PeerIndex,
    pub kind: PathKind,
}

/// The base address of the probe networks' next hops. The next hops sort before the nodes'
/// addresses, because the route to a next hop must be added before any route through it.
const NEXT_HOP_BASE: u32 = u32::from_be_bytes([100, 64, 0, 0]);
/// The number of low bits of a probe address that hold the node index.
pub(super) const NODE_INDEX_BITS: u32 = 20;

impl PathKind {
    pub const ALL: [Self; 2] = [Self::Plain, Self::Encrypted];

    pub const fn from_encrypted(encrypted: bool) -> Self {
        match encrypted {
            true => Self::Encrypted,
            false => Self::Plain,
        }
    }

    pub const fn vni(self) -> Vni {
        match self {
            Self::Plain => Vni::PLAIN_PROBES,
            Self::Encrypted => Vni::ENCRYPTED_PROBES,
        }
    }

    /// Returns 1 for plain paths and 2 for encrypted paths. The number selects the probe subnet and
    /// next hop.
    const fn number(self) -> u32 {
        self as u32 + 1
    }

    /// Returns the network address of the probe subnet: 100.80.0.0/12 (plain) or 100.96.0.0/12
    /// (encrypted). These addresses are visible only inside the probe namespaces.
    pub(super) const fn subnet(self) -> u32 {
        NEXT_HOP_BASE + (self.number() << NODE_INDEX_BITS)
    }

    pub const fn address(self, node: PeerIndex) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.subnet() + node.get())
    }

    pub const fn mac(self, node: PeerIndex) -> MacAddr {
        MacAddr::from_ipv4(self.address(node).octets())
    }

    pub(super) const fn next_hop(self) -> (MacAddr, Ipv4Addr) {
        let address = Ipv4Addr::from_bits(NEXT_HOP_BASE + self.number());
        (MacAddr::from_ipv4(address.octets()), address)
    }

    /// Returns the name of the host-side device of node `own`'s probe endpoint.
    pub fn device(self, own: PeerIndex) -> String {
        host_device_name(self.vni(), self.mac(own))
    }
}

impl PathId {
    /// Returns the address of the peer's probe endpoint.
    pub const fn address(self) -> Ipv4Addr {
        self.kind.address(self.peer)
    }

    /// Returns the path that ends at this probe address, or `None` if `address` is not a probe
    /// address.
    pub fn from_address(address: Ipv4Addr) -> Option<Self> {
        let (subnet, index) = (
            address.to_bits() >> NODE_INDEX_BITS,
            address.to_bits() % (1 << NODE_INDEX_BITS),
        );
        let mut kinds = PathKind::ALL.into_iter();
        Some(Self {
            kind: kinds.find(|kind| kind.subnet() >> NODE_INDEX_BITS == subnet)?,
            peer: PeerIndex::new(index).ok()?,
        })
    }
}
