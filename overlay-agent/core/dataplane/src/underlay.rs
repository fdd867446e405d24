//! The observed state of the host outside the overlay: routes, devices, kernel features and other
//! software.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_ebpf::abi::{PeerIndex, QueuedDevices, Vni};
use overlay_primitives::{
    address::{family::Family, subnet::RouteConflict},
    shared_map::SharedMap,
    text::visible,
};

use super::{
    chained::Shaping,
    objects::{ChainName, ForeignChain, Neighbour, OwnedTable, exit_routing::ExitOverride},
    steering_state::SteeringState,
    uplinks::Uplinks,
};
use crate::engine_bridge::EngineBridge;

/// The host's links that need an exception from [routes](crate::routing::routers).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalLinks {
    /// The subnets of the bridges that have only guests, such as `docker0`. Empty unless the host's own
    /// connections use a route.
    pub guest_subnets: BTreeSet<IpNet>,
    /// The public IPv6 subnets on the host's links, which often rely on the LAN's own firewall. Empty
    /// unless the host is an exit node.
    pub ipv6_lans: BTreeSet<IpNet>,
    /// The devices that have an IPv4 default route. Empty unless the host's own connections use a route.
    pub uplinks: BTreeSet<String>,
}

/// The observed state of the underlay and the host, which is an input for deriving the desired
/// kernel objects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnderlayState {
    /// Route to each peer's VTEP.
    pub routes: SharedMap<IpAddr, UnderlayRoute>,
    /// The route to each peer's VTEP for encrypted packets, which carry the overlay's mark. `None`
    /// if no routing rule on this host matches on marks.
    pub marked_routes: Option<SharedMap<IpAddr, UnderlayRoute>>,
    /// The route of each of the [`DataPlane::relay_links`](crate::desired::DataPlane::relay_links).
    pub relay_routes: SharedMap<PeerIndex, UnderlayRoute>,
    /// The next hops in `routes` whose neighbour entry an administrator or other software has
    /// configured. Such an entry needs no resolution, and the agent leaves it alone.
    pub static_next_hops: BTreeSet<Neighbour>,
    /// The lowest priority above 0 among the routing rules of other software. Empty unless a route
    /// has [`UnderlayRoute::needs_own_route`].
    pub first_rule_priority: BTreeMap<Family, u32>,
    /// The devices that could carry underlay traffic: all except loopback, the agent's own devices
    /// and endpoint devices.
    pub devices: BTreeSet<String>,
    /// The subset of `devices` whose packets have no link-layer header and start with the IP
    /// header.
    pub layer3: BTreeSet<String>,
    /// The subset of `devices` that have a non-Ethernet link-layer header, each with the name of
    /// its link type. The BPF programs cannot parse their packets.
    pub unsupported_link_layers: BTreeMap<String, String>,
    /// The devices on which the kernel cannot skip the encryption of an ESP packet.
    pub queued_devices: QueuedDevices,
    /// Whether one of `devices` is a tunnel that transmits within its caller. The kernel limits how
    /// deeply such transmissions nest, and [`UdpDetour::Netkit`](super::objects::UdpDetour::Netkit)
    /// adds two levels.
    pub has_tunnel: bool,
    /// Base chains of other software through which packets of the overlay pass
    /// ([`Firewall::accepts`](super::objects::Firewall::accepts)).
    pub foreign_chains: BTreeSet<ForeignChain>,
    /// The accept rules that gateways need in the chains of other software. Empty if no gateway
    /// forwards traffic.
    pub gateway_accepts: BTreeSet<ForeignChain>,
    /// The host's firewall chains that block egress for a whole network.
    pub egress_blocks: Vec<EgressBlock>,
    /// Kernel modules that the data plane needs and the host forbids.
    pub forbidden_modules: Vec<ForbiddenModule>,
    /// The IP family and name of each device that needs forwarding enabled for the gateways and
    /// would not forward otherwise.
    pub not_forwarding: BTreeSet<(Family, String)>,
    /// The uplinks of each IP family in which the host has a gateway.
    pub uplinks: BTreeMap<Family, Uplinks>,
    /// Firewall tables of other software that may drop overlay packets and that only their owner
    /// can change.
    pub owned_tables: BTreeSet<OwnedTable>,
    /// Kernel features that determine which BPF programs are attached and how.
    pub features: KernelFeatures,
    /// The device that holds each local VTEP address, with its MTU. An address that is not assigned
    /// to any device has no entry.
    pub vteps: BTreeMap<IpAddr, VtepDevice>,
    /// The host's own addresses, which take precedence over equal ClusterIPs. Empty unless
    /// [`DataPlane::needs_local_addresses`](crate::desired::DataPlane::needs_local_addresses).
    pub local_addresses: BTreeSet<IpAddr>,
    /// Devices that accept router advertisements (`accept_ra` 1 or 2).
    pub accept_ra: BTreeSet<String>,
    /// Devices on which `disable_xfrm` is in effect, so that outgoing packets bypass all XFRM
    /// policies.
    pub disable_xfrm: BTreeSet<String>,
    /// Whether the kernel recently rejected the [`FlowTable`](super::objects::FlowTable), or would
    /// reject a saved copy of it at boot.
    pub flow_table_rejected: bool,
    /// Whether the flowtable belongs on the loopback device instead.
    pub loopback: crate::loopback::LoopbackState,
    /// Whether other software has a NAT chain.
    pub has_foreign_nat: bool,
    /// The bridges with a port that leads to neither a container nor a virtual machine. Empty unless a
    /// gateway forwards for the host's bridges.
    pub external_bridges: BTreeSet<String>,
    /// The accept rules that the flowtable on the loopback device needs in the chains of other software.
    pub loopback_accepts: BTreeSet<ForeignChain>,
    /// Whether XDP should steer received ESP packets across CPUs, and why.
    pub steering: SteeringState,
    /// Devices whose drivers can attach and detach an XDP program without resetting the link.
    pub hitless_xdp: BTreeSet<String>,
    /// Devices that rejected the XDP program, each with the error message.
    pub xdp_errors: BTreeMap<String, String>,
    /// Host routes that overlap the subnet of a local endpoint or of a network with gateways.
    pub route_conflicts: Vec<RouteConflict>,
    /// The destinations that the main table forwards through other devices than the gateways, if
    /// they overlap such a subnet or one of `fallbacks`.
    pub overlapping_routes: BTreeSet<IpNet>,
    /// Destinations that the administrator routes, or has routed, through a gateway. Each gets an
    /// `unreachable` fallback route.
    pub fallbacks: Fallbacks,
    /// For each owned subnet that may get egress on this host, the destination of a host route that
    /// overlaps it, if there is one. A subnet without an entry has not been checked.
    pub owned_subnet_conflicts: BTreeMap<IpNet, Option<IpNet>>,
    /// The destinations of the main table's routes, other than default routes. Empty unless this host
    /// or an endpoint uses a route to all destinations.
    pub host_routes: BTreeSet<IpNet>,
    /// The subnets among `host_routes` that another machine has announced through DHCP or a router
    /// advertisement, each with its device. The host's own subnets are omitted.
    pub announced_routes: BTreeMap<IpNet, String>,
    pub local_links: LocalLinks,
    /// The destinations of the host's own routes that other software sends elsewhere.
    pub exit_overrides: BTreeMap<IpNet, ExitOverride>,
    /// XFRM objects of other software that affect the traffic of the overlay.
    pub xfrm_conflicts: Vec<XfrmConflict>,
    /// The destinations of the XFRM policies that would be conflicts if a peer were among them.
    pub unrelated_xfrm_destinations: BTreeSet<IpNet>,
    /// The other software that uses the overlay's VXLAN UDP port, or `None` if the port is not
    /// shared.
    pub shared_port: Option<SharedPort>,
    /// Local addresses of other software's UDP sockets on `esp_in_udp_port`.
    pub esp_in_udp_sockets: BTreeSet<IpAddr>,
    /// The host-side device names of desired endpoints that cannot be created, because neither the
    /// device nor its network namespace exists.
    pub missing_endpoints: BTreeSet<String>,
    /// The host-side device names of desired endpoints whose pair was deleted while their container
    /// runs. The agent does not recreate these pairs.
    pub deleted_endpoints: BTreeSet<String>,
    /// The traffic control on the host-side devices of endpoints. A device without any has no entry.
    pub shaping: BTreeMap<String, Shaping>,
    /// Whether a shaped endpoint needs a macvlan device and the kernel cannot create one.
    pub lacks_macvlan: bool,
    /// Docker's bridge `docker_gwbridge`, if it exists.
    pub engine_bridge: Option<EngineBridge>,
}

impl UnderlayState {
    /// Returns the devices that hold a VTEP address or lead to a known default router.
    pub fn uplink_devices(&self) -> BTreeSet<String> {
        let routers = self
            .uplinks
            .values()
            .flat_map(|it| it.device_names.values());
        let vteps = self.vteps.values().map(|it| &it.device);
        vteps.chain(routers).cloned().collect()
    }

    /// Whether the device holds a local VTEP or is on a known route to a peer.
    pub fn is_underlay_device(&self, device: &str) -> bool {
        let mut route_devices = self.routes.values().flat_map(UnderlayRoute::devices);
        self.vteps.values().any(|vtep| vtep.device == device)
            || route_devices.any(|it| it == device)
    }

    pub fn is_next_hop(&self, neighbour: &Neighbour) -> bool {
        let mut routes = self.routes.values();
        routes.any(|route| route.next_hops.contains(neighbour))
    }

    /// The route of plain or encrypted packets to a VTEP.
    pub fn route(&self, vtep: IpAddr, encrypted: bool) -> Option<&UnderlayRoute> {
        match &self.marked_routes {
            Some(marked) if encrypted => marked.get(&vtep),
            _ => self.routes.get(&vtep),
        }
    }

    /// Returns a copy with the routes of `other`, so that the remaining fields can be compared.
    pub fn with_routes_of(&self, other: &Self) -> Self {
        Self {
            routes: other.routes.clone(),
            marked_routes: other.marked_routes.clone(),
            relay_routes: other.relay_routes.clone(),
            ..self.clone()
        }
    }

    /// Whether packets on the device lack an Ethernet header.
    pub fn lacks_ethernet(&self, device: &str) -> bool {
        self.layer3.contains(device) || self.unsupported_link_layers.contains_key(device)
    }
}

/// Maps the destination of each `unreachable` fallback route to a subnet of the overlay network
/// through whose gateway it was routed.
pub type Fallbacks = BTreeMap<IpNet, IpNet>;

/// A chain of the host's firewall that drops the egress traffic of a whole subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EgressBlock {
    pub vni: Vni,
    pub subnet: IpNet,
    pub chain: ChainName,
    /// `true` if the chain's default policy drops the traffic, `false` if a rule does.
    pub by_policy: bool,
}

/// A kernel module that the host's administrator has forbidden.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForbiddenModule {
    pub name: String,
    /// The rule as written, such as `install esp4 /bin/false`.
    pub rule: String,
    /// The file on the host that holds the rule, or "the kernel command line".
    pub source: String,
    /// Whether only encrypted networks need the module.
    pub for_ipsec: bool,
}

impl fmt::Display for ForbiddenModule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (rule, source) = (
            visible::escape_line(&self.rule),
            visible::escape_line(&self.source),
        );
        write!(
            f,
            "kernel module {} is forbidden by `{rule}` in {source}",
            self.name
        )
    }
}

/// Describes the other software that uses the overlay's VXLAN UDP port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedPort {
    /// The other software's VXLAN devices, each with its VNI. `None` marks an `external` device,
    /// which receives every VNI. Devices in other network namespaces are not visible and so are not
    /// listed.
    pub devices: BTreeMap<String, Option<u32>>,
}

/// An XFRM object of other software that affects the traffic of the overlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XfrmConflict {
    /// Whether traffic of the overlay could bypass the block policies unencrypted.
    pub leaks_cleartext: bool,
    /// A description of the policy or SA in the notation of `ip xfrm`.
    pub object: String,
    /// A description of how the object affects overlay traffic.
    pub effect: String,
}

/// The device to which a local VTEP address is assigned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VtepDevice {
    pub device: String,
    /// The device's MTU in bytes.
    pub mtu: u32,
}

/// The configured route to a peer's VTEP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderlayRoute {
    /// The possible next hops, sorted and never empty. A next hop is a router, or the VTEP itself
    /// on a directly connected network.
    ///
    /// With ECMP, the kernel selects a next hop by a hash that may include ports
    /// (`fib_multipath_hash_policy`), so a route lookup cannot predict which one a packet will use.
    pub next_hops: Vec<Neighbour>,
    /// The largest IP packet that all next hops can carry: the minimum of the route's MTU and the
    /// devices' MTUs.
    pub mtu: u32,
    /// The addresses for which the route was looked up, if they are not the two VTEPs.
    pub wire: Option<WireAddresses>,
    /// Whether the host's own route to the peer's VTEP may lead elsewhere.
    pub needs_own_route: bool,
}

/// The addresses of a packet as it leaves the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WireAddresses {
    pub source: IpAddr,
    pub destination: IpAddr,
}

impl UnderlayRoute {
    /// Returns a route between two VTEPs.
    pub const fn new(next_hops: Vec<Neighbour>, mtu: u32) -> Self {
        Self {
            next_hops,
            mtu,
            wire: None,
            needs_own_route: false,
        }
    }

    pub fn devices(&self) -> impl Iterator<Item = &str> + Clone {
        self.next_hops.iter().map(|hop| hop.device.as_str())
    }
}

/// The optional kernel features that are available. Each is probed if possible, and otherwise
/// derived from the kernel version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KernelFeatures {
    /// Whether the kernel supports TCX links (Linux 6.6).
    pub tcx: bool,
    /// Whether `bpf_skb_adjust_room` supports the `BPF_F_ADJ_ROOM_DECAP_L3_*` flags (Linux 6.3).
    pub decap_l3: bool,
    /// Whether `bpf_redirect_peer` scrubs the packet's leftover metadata (Linux 6.16, and stable
    /// kernels from 2025).
    pub redirect_peer: bool,
    /// Whether endpoints use netkit devices, which cannot receive packets redirected by XDP.
    pub netkit: bool,
    /// Whether the kernel supports ESP, AES-GCM and xfrm interfaces, which encrypted networks
    /// require. It is `false` if no encrypted network is desired, because the probe would load the
    /// ESP module.
    pub ipsec: bool,
    /// Whether a probe showed that ESP over IPv4 encrypts GSO packets correctly. Otherwise, packets
    /// must be segmented before they reach XFRM.
    pub esp_gso: bool,
    /// Whether IPv6 is enabled in the kernel.
    pub ipv6: bool,
    /// Whether `net.ipv6.conf.DEV.force_forwarding` exists (Linux 6.17), so that global IPv6
    /// forwarding is not needed.
    pub force_forwarding: bool,
    /// Whether the kernel has nftables, which the firewall rules need.
    pub nft: bool,
    /// Whether nftables has the `socket` expression. It is `false` unless the host exchanges packets with
    /// the LAN of another host, because the probe would load a module.
    pub nft_socket: bool,
}

/// The device and prefix length with which an IP address is assigned on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressAssignment {
    /// The ifindex of the device.
    pub device: u32,
    pub prefix_length: u8,
}
