//! The desired data plane of one node, which connects the decisions of the agent with the kernel.
//!
//! The cluster core makes it, or `overlay dataplane apply FILE` reads it from a file. Every object
//! that the kernel must hold follows from it and from the underlay facts of [`super::objects`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    path::PathBuf,
};

use ipnet::IpNet;
use overlay_ebpf::abi::{Epoch, Lane, MacAddr, MarkLayout, PeerIndex, Slot, Spi, Vni};
use serde::{Deserialize, Serialize};

use super::{copy_on_write::CopyOnWrite, path::PathKind, routing::Routing};
use crate::address::port::PublishedPort;
pub use crate::{
    cluster::{gossip::record::Addresses, names::Labels},
    key::rotation::{Direction, Keying, Transmit},
};

/// The desired data plane of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataPlane {
    pub node: LocalNode,
    pub settings: DataPlaneSettings,
    pub networks: BTreeMap<Vni, DesiredNetwork>,
    pub peers: BTreeMap<PeerIndex, Peer>,
    pub local_endpoints: Vec<LocalEndpoint>,
    pub remote_endpoints: CopyOnWrite<Vec<RemoteEndpoint>>,
    pub routing: Routing,
    /// The network namespace in which this node answers and sends probes, by the networks that they are for; see
    /// [`super::probes`]. A network that is missing has no probes.
    pub probes: BTreeMap<PathKind, NetnsRef>,
    /// The longest outer packets that reach a peer, in bytes, where probes have found that to be less than its route
    /// promises.
    pub path_mtus: BTreeMap<PeerIndex, u32>,
}

/// The identity and the addresses of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalNode {
    pub index: PeerIndex,
    pub name: String,
    /// Local VTEP addresses, at most one per family.
    pub vteps: Vec<IpAddr>,
}

/// Settings of the data plane. The defaults suit a host that also runs Docker or Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataPlaneSettings {
    /// UDP destination port of the underlay. Default 4789 (RFC 7348 section 5).
    pub port: u16,
    /// UDP destination port of ESP in UDP (RFC 3948), for networks that spread no ESP over paths
    /// and cores; `None`, the default, is plain ESP.
    pub esp_in_udp_port: Option<u16>,
    pub mark: MarkLayout,
    /// `if_id` of the xfrm interface and of every inbound SA. Lanes without TCP have
    /// [another](datagrams_if_id).
    pub if_id: u32,
    /// `reqid` of every SA and template.
    pub reqid: u32,
    /// Priority of the allow policies.
    pub policy_priority: u32,
    /// Priority of the block policies: larger, so they match last.
    pub block_priority: u32,
    /// Hard limit of an SA in bytes, enforced by the kernel; `None` is unlimited. The default of
    /// 2⁴⁶ keeps an attacker's advantage from GCM's birthday bound below 2⁻⁴⁰ per SA.
    pub hard_byte_limit: Option<u64>,
    pub xdp: XdpMode,
    /// One drop in this many is reported to `events`; 0 reports none.
    pub event_sample: u32,
    pub map_sizes: MapSizes,
}

/// How `underlay_rx_xdp` is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XdpMode {
    /// Only while it spreads received ESP over processors, which one of them could not decrypt, and where the
    /// driver attaches it without a break.
    Auto,
    Native,
    Generic,
    Off,
}

/// The number of entries per map. An operation on a full map fails with an error that names the map
/// and the setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapSizes {
    pub networks: u32,
    /// `local_ports`.
    pub local_ports: u32,
    /// `endpoints`.
    pub endpoints: u32,
    /// `addresses`.
    pub addresses: u32,
    /// `peers`, `vteps`, `peer_stats`.
    pub peers: u32,
    /// `memberships`.
    pub memberships: u32,
    /// `flood_lists`.
    pub flood_lists: u32,
    /// `sas`.
    pub sas: u32,
    /// `connections`, and by it `connection_keys`.
    pub connections: u32,
    /// `events` in bytes, which must be a power of two and a multiple of the page size.
    pub events: u32,
}

/// One overlay network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredNetwork {
    pub name: String,
    pub vni: Vni,
    pub encrypted: bool,
    /// Whether broadcast and multicast are sent to every node with an endpoint (head-end
    /// replication).
    pub replicate: bool,
    /// Largest inner IP packet, bytes; `None` derives it from the underlay routes.
    pub mtu: Option<u32>,
    /// An upper limit for the derived MTU, so that nodes with wider paths agree with the others.
    pub mtu_at_most: Option<u32>,
}

/// Another node that shares a network with this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub index: PeerIndex,
    pub name: String,
    pub vtep: IpAddr,
    /// The networks that the peer shares, beside those of its endpoints. Their SAs are installed
    /// before the first endpoint of the peer is known.
    pub networks: BTreeSet<Vni>,
    /// The slot in which this node sends. `None` keeps encrypted networks to this peer closed.
    pub transmit: Option<Transmit>,
    /// SAs in both directions.
    pub sas: Vec<SecurityAssociation>,
}

/// One SA of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecurityAssociation {
    pub direction: Direction,
    pub epoch: Epoch,
    pub slot: Slot,
    pub lane: Lane,
    /// The agent starts of the sender and the receiver that agreed on the key.
    pub sender_generation: u64,
    pub receiver_generation: u64,
    pub keying: Keying,
}

impl SecurityAssociation {
    /// The SPI of the SA between the node `local` and the peer `remote`.
    pub fn spi(&self, local: PeerIndex, remote: PeerIndex) -> Spi {
        let sender = match self.direction {
            Direction::Out => local,
            Direction::In => remote,
        };
        Spi::of(sender, self.slot, self.lane)
    }
}

/// An endpoint on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalEndpoint {
    pub vni: Vni,
    pub name: String,
    pub netns: NetnsRef,
    /// Name of the container's interface, for example `eth0`.
    pub interface: String,
    pub mac: MacAddr,
    /// Addresses with prefix lengths.
    pub addresses: Vec<(IpAddr, u8)>,
    /// Routes over the interface, in addition to those to the networks of `addresses`.
    pub routes: Vec<Route>,
    /// For people and filters; nothing in the kernel follows from them.
    pub labels: Labels,
    /// As it was asked for. What the kernel gets of it is in [`DataPlane::routing`].
    pub exposed: Exposure,
}

/// What leads to an endpoint beside its name and its addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Exposure {
    pub ports: Vec<PublishedPort>,
    /// Subnets behind it.
    pub owns: Vec<IpNet>,
    /// Further names that no engine can be asked for again.
    pub aliases: BTreeSet<String>,
}

impl Exposure {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl LocalEndpoint {
    pub fn is_gateway(&self) -> bool {
        self.netns == NetnsRef::Host
    }

    /// The networks of its addresses.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let addresses = self.addresses.iter();
        addresses.filter_map(|&(address, length)| Some(IpNet::new(address, length).ok()?.trunc()))
    }
}

/// A route in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// Network address and prefix length: no bit beyond the length is set.
    pub to: (IpAddr, u8),
    /// The next hop; `None` if the destinations are on the link.
    pub via: Option<IpAddr>,
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (address, length) = self.to;
        write!(f, "{address}/{length}")?;
        match self.via {
            Some(via) => write!(f, " via {via}"),
            None => Ok(()),
        }
    }
}

/// A network namespace, as an operator names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetnsRef {
    /// `/run/netns/NAME`.
    Name(String),
    /// The namespace of a process.
    Pid(u32),
    Path(PathBuf),
    /// That of a container which its engine is about to start. The interface with this MAC address waits on the host until
    /// the engine moves it there, and gives it its name and addresses.
    Runtime(MacAddr),
    /// The host's own: the endpoint is a gateway.
    Host,
}

/// An endpoint on a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteEndpoint {
    pub vni: Vni,
    pub peer: PeerIndex,
    pub mac: MacAddr,
    pub addresses: Addresses,
}

/// `if_id` of the xfrm interface for lanes without TCP. It is far from [`DataPlaneSettings::if_id`], whose neighbours
/// other software may have.
pub fn datagrams_if_id(if_id: u32) -> u32 {
    // 0 is no interface to the kernel.
    (if_id ^ 1 << 30).max(1)
}

impl Default for DataPlaneSettings {
    fn default() -> Self {
        Self {
            port: 4789,
            esp_in_udp_port: None,
            mark: MarkLayout::DEFAULT,
            if_id: 0x006f_766c,
            reqid: 0x006f_766c,
            policy_priority: 1000,
            block_priority: u32::MAX >> 1,
            hard_byte_limit: Some(1 << 46),
            xdp: XdpMode::Auto,
            event_sample: 64,
            map_sizes: MapSizes::default(),
        }
    }
}

impl Default for MapSizes {
    fn default() -> Self {
        Self {
            networks: 4096,
            local_ports: 4096,
            endpoints: 131_072,
            addresses: 262_144,
            peers: 16_384,
            memberships: 131_072,
            flood_lists: 131_072,
            sas: 131_072,
            connections: 100_000,
            events: 262_144,
        }
    }
}
