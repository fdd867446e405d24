//! The desired data plane of one node: the interface between the agent's decisions and the kernel.
//!
//! The node's state machine derives it from the cluster state, or `overlay dataplane apply FILE`
//! reads it from a file. All kernel objects are derived from it and from the observed state in
//! [`super::underlay`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use ipnet::IpNet;
use overlay_ebpf::abi::{Epoch, Lane, MacAddr, MarkLayout, PeerIndex, Slot, Spi, Vni};
use overlay_policy::{EndpointIdentity, PolicySet};
use overlay_primitives::{
    address::port::PublishedPort,
    shared_map::{SharedMap, SharedSet},
};
use serde::{Deserialize, Serialize};

use super::{
    chained::ChainedPlugins, path::PathKind, path_mtu::PathMtu, routing::Routing,
    stand_in::is_stand_in, underlay::WireAddresses,
};
pub use overlay_cluster::names::Labels;
pub use overlay_key_rotation::{Direction, Keying, Transmit};
pub use overlay_primitives::address::list::Addresses;

/// The networks, peers and endpoints that one node's kernel should be configured for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataPlane {
    pub node: LocalNode,
    pub settings: DataPlaneSettings,
    pub networks: BTreeMap<Vni, DesiredNetwork>,
    pub peers: SharedMap<PeerIndex, Peer>,
    /// The direct paths to the relays. On a relay, the direct paths to all members.
    pub relay_links: SharedMap<PeerIndex, RelayLink>,
    pub local_endpoints: Vec<LocalEndpoint>,
    pub remote_endpoints: SharedSet<RemoteEndpoint>,
    pub routing: Routing,
    pub policies: PolicySet,
    /// For each kind of path, the network namespace in which this node sends and replies to probes.
    /// A kind without an entry is not probed. See [`super::probes`].
    pub probes: BTreeMap<PathKind, NetnsRef>,
    /// The peers whose path MTU is, or may be, smaller than that of their route.
    pub path_mtus: BTreeMap<PeerIndex, PathMtu>,
    /// Whether the cluster spans sites, or this node reaches any member over UDP. Paths through a
    /// router may then cross the internet or a VPN.
    pub spans_sites: bool,
}

impl DataPlane {
    /// Whether any network sends or accepts ESP.
    pub fn needs_ipsec(&self) -> bool {
        (self.networks.values()).any(|it| it.uses(PathKind::Encrypted))
    }

    /// Iterates over the subnets that were added to the networks, or that a pending change would add.
    /// It also has the other subnets of a network that has grown.
    pub fn growth_subnets(&self) -> impl Iterator<Item = IpNet> {
        let proposed = self
            .networks
            .values()
            .flat_map(DesiredNetwork::proposed_subnets);
        let routed = (self.routing.grown_subnets).union(&self.routing.pending_subnets);
        proposed.chain(routed.map(|it| it.1))
    }

    /// Whether the compiled objects depend on the host's own addresses.
    pub fn needs_local_addresses(&self) -> bool {
        let mut endpoints = self.local_endpoints.iter();
        let mut served = self.routing.routers.served.iter();
        self.routing.orchestrated.is_some()
            || served.any(|it| !it.addresses.is_empty())
            || endpoints.any(|it| it.exposed.filters_host)
    }

    /// Returns the addresses of the packets to `peer` on the wire, if the route to the peer's VTEP
    /// does not lead to the peer.
    pub fn wire_addresses(&self, peer: &Peer) -> Option<WireAddresses> {
        let udp = peer.udp?;
        match udp.relay {
            Some(relay) => self.link_addresses(self.relay_links.get(&relay)?),
            None if is_stand_in(peer.vtep) => Some(WireAddresses {
                source: self.node.vtep_for(peer)?,
                destination: udp.address.ip(),
            }),
            None => None,
        }
    }

    pub fn link_addresses(&self, link: &RelayLink) -> Option<WireAddresses> {
        let destination = link.address.ip();
        let source = self.node.source_for(destination, link.uses_uplink)?;
        Some(WireAddresses {
            source,
            destination,
        })
    }

    /// Iterates over the endpoints that a peer hosts in one network.
    pub fn endpoints_on(&self, vni: Vni, peer: PeerIndex) -> impl Iterator<Item = &RemoteEndpoint> {
        (self.remote_endpoints).group((vni, peer), |it| (it.vni, it.peer))
    }
}

/// The identity and the addresses of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalNode {
    pub index: PeerIndex,
    pub name: String,
    /// Local VTEP addresses, one per family. A node with a [`Self::udp_port`] may have a second
    /// address of a family, which is that of the uplink to the peers behind NAT.
    pub vteps: Vec<IpAddr>,
    /// The port on which this node receives ESP in UDP from the peers that choose it.
    pub udp_port: Option<u16>,
}

impl LocalNode {
    /// Returns the VTEP from which this node reaches `peer`. A peer across NAT accepts any source
    /// address, whereas every other peer knows only the first VTEP of its family.
    pub fn vtep_for(&self, peer: &Peer) -> Option<IpAddr> {
        self.source_for(peer.vtep, peer.udp.is_some_and(|udp| udp.uses_uplink()))
    }

    /// Returns this node's address in the IP family of `to`. `uses_uplink` selects the uplink's
    /// address, if the node has one.
    pub fn source_for(&self, to: IpAddr, uses_uplink: bool) -> Option<IpAddr> {
        let vteps = self.vteps.iter().copied();
        let mut in_family = vteps.filter(|vtep| vtep.is_ipv4() == to.is_ipv4());
        match uses_uplink {
            true => in_family.next_back(),
            false => in_family.next(),
        }
    }
}

/// Settings of the data plane. The defaults suit a host that also runs Docker or Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataPlaneSettings {
    /// UDP destination port of the underlay. Default 4789 (RFC 7348 section 5).
    pub port: u16,
    /// UDP destination port for ESP in UDP (RFC 3948), for underlays that do not distribute native
    /// ESP across paths and CPUs. `None`, the default, selects native ESP.
    pub esp_in_udp_port: Option<u16>,
    pub mark: MarkLayout,
    /// `if_id` of the xfrm interface and of the inbound SAs. SA lanes that carry non-TCP traffic
    /// use [`datagrams_if_id`] instead.
    pub if_id: u32,
    /// XFRM `reqid` of every SA and policy template that the agent installs.
    pub reqid: u32,
    /// Priority of the XFRM policies that encrypt traffic.
    pub policy_priority: u32,
    /// Priority of the XFRM block policies. It must be greater than `policy_priority`, so that the
    /// block policies match last.
    pub block_priority: u32,
    /// Hard limit of an SA in bytes, enforced by the kernel; `None` is unlimited. The default of
    /// 2⁴⁶ keeps an attacker's advantage from GCM's birthday bound below 2⁻⁴⁰ per SA.
    pub hard_byte_limit: Option<u64>,
    /// Hard limit of an SA in seconds since its installation, enforced by the kernel. The default is
    /// `None` (unlimited), because nothing replaces the keys of a keys file automatically.
    pub hard_age_limit: Option<u64>,
    pub xdp: XdpMode,
    pub loopback_flowtable: LoopbackMode,
    /// One in this many dropped packets is reported to the `events` BPF map. 0 disables the
    /// reports.
    pub event_sample: u32,
    pub map_sizes: MapSettings,
}

pub use crate::{loopback::LoopbackMode, map_growth::MapSettings};

/// How the XDP program `underlay_rx_xdp` is attached to the underlay devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum XdpMode {
    /// Attach in native mode only while ESP must be steered across CPUs because one CPU cannot
    /// decrypt it all, and only if the driver can attach XDP without resetting the link.
    Auto,
    Native,
    Generic,
    Off,
}

/// The capacity of each BPF map, in entries. An operation on a full map fails with an error that
/// includes the map and the setting to raise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapSizes {
    pub networks: u32,
    pub local_ports: u32,
    pub endpoints: u32,
    pub addresses: u32,
    /// Capacity of the `peers`, `vteps` and `peer_stats` maps.
    pub peers: u32,
    pub memberships: u32,
    pub flood_lists: u32,
    pub sas: u32,
    /// Capacity of the `services` map. It has no setting.
    pub services: u32,
    /// Capacity of the `backends` map, and twice that of `backend_stats`. It has no setting.
    pub backends: u32,
    /// Capacity of the `connections` map. It also determines the capacity of `connection_keys`.
    pub connections: u32,
    /// Capacity of the `external_conns` map. It also determines the capacity of `external_keys`.
    pub external_connections: u32,
    /// Capacity of the `policy_peers` map. It has no setting.
    pub policy_peers: u32,
    /// Capacity of the `policy_classes` map. It has no setting.
    pub policy_classes: u32,
    /// Number of connections in the `policy_conns` map, which rounds it up to whole buckets.
    pub policy_connections: u32,
    /// Size of the `events` ring buffer in bytes. It must be a power of two and a multiple of the
    /// page size.
    pub events: u32,
}

/// An overlay network, as the data plane needs to know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredNetwork {
    pub name: String,
    pub vni: Vni,
    /// Whether this node encrypts the frames that it sends.
    pub encrypted: bool,
    /// Whether this node accepts both cleartext and ESP, because encryption is being turned on.
    pub mixed: bool,
    /// Whether broadcast and multicast are sent to every node with an endpoint (head-end
    /// replication).
    pub replicate: bool,
    /// The largest inner IP packet in bytes. If `None`, the MTU is derived from the underlay
    /// routes.
    pub mtu: Option<u32>,
    /// An upper limit for the derived MTU, so that nodes with a larger underlay MTU use the same
    /// value as the other nodes. With this limit, the derived MTU also replaces an `mtu` that is
    /// too large for a path.
    pub mtu_at_most: Option<u32>,
    /// The network's subnets. Policies use them to match addresses with
    /// [link scope](overlay_policy::link_scope).
    pub subnets: Vec<IpNet>,
    /// The network as it would be after a pending change. The compiler only reports whether that
    /// network could carry traffic.
    pub proposed: Option<Box<Self>>,
}

impl DesiredNetwork {
    /// Iterates over the subnets that a pending change would add.
    pub fn proposed_subnets(&self) -> impl Iterator<Item = IpNet> {
        let proposed = self.proposed.iter().flat_map(|it| &it.subnets);
        proposed.filter(|it| !self.subnets.contains(it)).copied()
    }

    /// Whether the network needs the paths of this kind to its peers.
    pub fn uses(&self, kind: PathKind) -> bool {
        self.mixed || PathKind::from_encrypted(self.encrypted) == kind
    }
}

/// Another node that shares a network with this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub index: PeerIndex,
    pub name: String,
    /// The remote address of the peer's SAs. Behind NAT, it differs from the address on the wire.
    pub vtep: IpAddr,
    /// Where this node sends ESP in UDP. `None` selects native ESP.
    pub udp: Option<UdpRoute>,
    /// Networks that the peer shares in addition to those in which it has endpoints. Listing a
    /// network here allows SAs to be installed before the peer's first endpoint is known.
    pub networks: BTreeSet<Vni>,
    /// The IPsec key slot whose SAs encrypt this node's traffic to the peer. If `None`, encrypted
    /// traffic to the peer is dropped.
    pub transmit: Option<Transmit>,
    /// The inbound and outbound SAs for this peer.
    pub sas: Vec<SecurityAssociation>,
}

/// The destination of the ESP in UDP for one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UdpRoute {
    pub address: SocketAddr,
    /// Whether each SA lane has its own source port, instead of [`LocalNode::udp_port`].
    pub spreads_lanes: bool,
    /// The source ports that the peer has requested. They apply only if `spreads_lanes` is set.
    pub lane_ports: overlay_ebpf::abi::LanePorts,
    /// Whether NAT translates an address of either node. Only ESP in UDP can cross such a path.
    pub is_translated: bool,
    /// Whether the SAs of a translated path use the node's first VTEP, although the node may have
    /// an uplink.
    pub avoids_uplink: bool,
    /// The relay at `address`. A path through a relay counts as translated.
    pub relay: Option<PeerIndex>,
}

impl UdpRoute {
    pub const fn uses_uplink(&self) -> bool {
        self.is_translated && !self.avoids_uplink
    }
}

/// The direct path between a relay and another member. This node is one of the two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayLink {
    pub address: SocketAddr,
    /// Whether this node reaches `address` from its uplink.
    pub uses_uplink: bool,
    /// Whether the other node is a relay.
    pub to_relay: bool,
    /// Whether this node is a relay.
    pub forwards: bool,
}

impl Peer {
    /// Whether any SA carries its key.
    pub fn has_keys(&self) -> bool {
        (self.sas.iter()).any(|sa| matches!(sa.keying, Keying::Keyed(_)))
    }

    pub fn erase_keys(&mut self) {
        for sa in &mut self.sas {
            sa.keying = Keying::Adopted;
        }
    }
}

/// A desired IPsec SA between this node and a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecurityAssociation {
    pub direction: Direction,
    pub epoch: Epoch,
    pub slot: Slot,
    pub lane: Lane,
    /// The generations (agent start counts) of the sender and the receiver when they agreed on the
    /// key.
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
    /// Routes through the interface, in addition to the connected routes for `addresses`.
    pub routes: Vec<Route>,
    /// Labels for display and filtering. The data plane does not use them.
    pub labels: Labels,
    /// The published ports, subnets and aliases as requested. The parts that are applied to the
    /// kernel are in [`DataPlane::routing`].
    pub exposed: Exposure,
}

/// The ways to reach an endpoint in addition to its name and addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Exposure {
    pub ports: Vec<PublishedPort>,
    /// The subnets for which the endpoint acts as the router.
    pub owns: Vec<IpNet>,
    /// Whether a gateway forwards to those subnets without SNAT.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub without_snat: bool,
    /// DNS aliases that must be stored here, because they cannot be queried from a container
    /// runtime after a restart.
    pub aliases: BTreeSet<String>,
    /// The ports of the endpoint's whole container. `ports` then has those that this endpoint
    /// publishes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_ports: Option<ContainerPorts>,
    /// The CNI plugins that may publish the endpoint's ports or configure its devices.
    #[serde(skip_serializing_if = "ChainedPlugins::is_empty")]
    pub chained: ChainedPlugins,
    /// The attributes by which network policies select the endpoint.
    #[serde(skip_serializing_if = "EndpointIdentity::is_from_labels")]
    pub identity: EndpointIdentity,
    /// The UID of the endpoint's Kubernetes pod. A later pod with the same name has another UID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_uid: Option<String>,
    /// Whether network policies apply to the endpoint although it is a gateway.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub filters_host: bool,
}

/// The ports that a runtime requests for a container, in each of the container's networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerPorts {
    /// The runtime's ID of the container.
    pub container: String,
    pub ports: Vec<PublishedPort>,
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

    /// Whether network policies can select the endpoint. A gateway must opt in.
    pub fn has_policies(&self) -> bool {
        !self.is_gateway() || self.exposed.filters_host
    }

    /// Whether the endpoint is a gateway that carries only the routing mesh's traffic. Such a
    /// gateway has no address in the network, so it does not connect the host to the endpoints.
    pub fn is_ingress_only(&self) -> bool {
        self.is_gateway() && self.addresses.is_empty()
    }

    /// Returns the subnets that contain the endpoint's addresses.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let addresses = self.addresses.iter();
        addresses.filter_map(|&(address, length)| Some(IpNet::new(address, length).ok()?.trunc()))
    }

    /// Whether the endpoint needs an on-link route to this subnet of its network.
    pub fn needs_route_to(&self, subnet: IpNet) -> bool {
        let is_ipv4 = subnet.addr().is_ipv4();
        (self.subnets()).any(|own| own.addr().is_ipv4() == is_ipv4 && own != subnet)
    }
}

/// A route in a container's network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Route {
    /// The destination's network address and prefix length. The host bits must be zero.
    pub to: (IpAddr, u8),
    /// The next hop; `None` if the destinations are on the link.
    pub via: Option<IpAddr>,
    pub kind: RouteKind,
}

/// The type of a [`Route`], as in ip-route(8). All types but `Unicast` reject the traffic.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum RouteKind {
    #[default]
    Unicast,
    Blackhole,
    Unreachable,
    Prohibit,
}

impl RouteKind {
    pub fn is_unicast(&self) -> bool {
        *self == Self::Unicast
    }
}

impl Route {
    pub const fn unicast(to: (IpAddr, u8), via: Option<IpAddr>) -> Self {
        let kind = RouteKind::Unicast;
        Self { to, via, kind }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (address, length) = self.to;
        f.write_str(match self.kind {
            RouteKind::Unicast => "",
            RouteKind::Blackhole => "blackhole ",
            RouteKind::Unreachable => "unreachable ",
            RouteKind::Prohibit => "prohibit ",
        })?;
        write!(f, "{address}/{length}")?;
        match self.via {
            Some(via) => write!(f, " via {via}"),
            None => Ok(()),
        }
    }
}

/// A reference to a network namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetnsRef {
    /// A named namespace, mounted at `/run/netns/NAME`.
    Name(String),
    /// The namespace of a process.
    Pid(u32),
    Path(PathBuf),
    /// The namespace of a container that its runtime is about to start. The interface with this MAC
    /// address stays in the host's namespace until the runtime moves it into the container, renames
    /// it and assigns its addresses.
    Runtime(MacAddr),
    /// The host's own namespace. An endpoint in it is a gateway.
    Host,
}

/// An endpoint on a peer. Endpoints are ordered by network and then by peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemoteEndpoint {
    pub vni: Vni,
    pub peer: PeerIndex,
    pub mac: MacAddr,
    pub addresses: Addresses,
}

/// Returns the `if_id` of the xfrm interface for the SA lanes that carry non-TCP traffic. The value
/// is far from [`DataPlaneSettings::if_id`], because other software may use the adjacent IDs.
pub fn datagrams_if_id(if_id: u32) -> u32 {
    // Avoid 0, which the kernel treats as "no xfrm interface".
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
            hard_age_limit: None,
            xdp: XdpMode::Auto,
            loopback_flowtable: LoopbackMode::Auto,
            event_sample: 64,
            map_sizes: MapSettings::default(),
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
            services: overlay_ebpf::abi::ServiceKey::MOST as u32,
            backends: overlay_ebpf::abi::BackendKey::MOST as u32,
            connections: 100_000,
            external_connections: 65_536,
            policy_peers: overlay_ebpf::abi::PolicyPeer::INITIAL_CAPACITY as u32,
            policy_classes: overlay_ebpf::abi::PolicyClassKey::INITIAL_CAPACITY as u32,
            policy_connections: 262_144,
            events: 262_144,
        }
    }
}
