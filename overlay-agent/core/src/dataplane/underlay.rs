//! What the host is beside the overlay: routes, devices, features, and other software.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;

use super::{
    objects::{ChainName, ForeignChain, Neighbour, OwnedTable},
    steering_state::SteeringState,
};
use crate::{
    address::{family::Family, subnet::RouteConflict},
    text::visible,
};

/// The observed state of the underlay, from which the wanted objects are derived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnderlayState {
    /// Route to each peer's VTEP.
    pub routes: BTreeMap<IpAddr, UnderlayRoute>,
    /// The same for encrypted packets, which have the overlay's mark; `None` where no routing rule of
    /// this host asks for marks.
    pub marked_routes: Option<BTreeMap<IpAddr, UnderlayRoute>>,
    /// Every device that can carry the underlay: all except for loopback, the agent's own and
    /// endpoint devices.
    pub devices: BTreeSet<String>,
    /// The devices among them that send packets without a link-layer header, beginning with the IP
    /// header.
    pub layer3: BTreeSet<String>,
    /// The devices among them with a link-layer header other than Ethernet's, and its name. The
    /// programs cannot read their packets.
    pub unsupported_link_layers: BTreeMap<String, String>,
    /// Base chains of other software through which packets of the overlay pass
    /// ([`Firewall::accepts`](super::objects::Firewall::accepts)).
    pub foreign_chains: BTreeSet<ForeignChain>,
    /// The accept rules that gateways need in those chains; empty if no gateway forwards.
    pub gateway_accepts: BTreeSet<ForeignChain>,
    /// Where the host's firewall blocks egress for a whole network.
    pub egress_blocks: Vec<EgressBlock>,
    /// Kernel modules that the data plane needs and the host forbids.
    pub forbidden_modules: Vec<ForbiddenModule>,
    /// Devices that would not forward in a family in which gateways need it, with their indices.
    pub not_forwarding: BTreeMap<(Family, String), u32>,
    /// Firewall tables of other software that may drop packets of the overlay, and that nobody but
    /// their owner can change.
    pub owned_tables: BTreeSet<OwnedTable>,
    /// Kernel features that change what is attached or how.
    pub features: KernelFeatures,
    /// The device of each local VTEP, and its MTU. A VTEP that no device has is missing.
    pub vteps: BTreeMap<IpAddr, VtepDevice>,
    /// `net.ipv4.conf.all.rp_filter`. The kernel uses the larger of this value and that of the
    /// device.
    pub rp_filter_all: u8,
    /// Devices that accept router advertisements (`accept_ra` 1 or 2).
    pub accept_ra: BTreeSet<String>,
    /// Devices with an effective `disable_xfrm`, on which packets leave without any policy.
    pub disable_xfrm: BTreeSet<String>,
    /// This kernel, or its `nft`, refused the table of [`FlowTable`](super::objects::FlowTable) a short time ago.
    pub flow_table_rejected: bool,
    /// Whether XDP is to spread received ESP over processors, and why.
    pub steering: SteeringState,
    /// Devices whose drivers take an XDP program, and let it go, without a reset of their link.
    pub hitless_xdp: BTreeSet<String>,
    /// Devices that refused the XDP program, with the reason.
    pub xdp_errors: BTreeMap<String, String>,
    /// Subnets of local endpoints, and of networks with gateways, that this host reaches elsewhere.
    pub route_conflicts: Vec<RouteConflict>,
    /// Destinations that the administrator routes through a gateway, or did so earlier.
    pub fallbacks: Fallbacks,
    /// XFRM objects of other software that affect the traffic of the overlay.
    pub xfrm_conflicts: Vec<XfrmConflict>,
    /// Who else has the UDP port of the underlay; `None` if nobody has.
    pub shared_port: Option<SharedPort>,
    /// Local addresses of other software's UDP sockets on `esp_in_udp_port`.
    pub esp_in_udp_sockets: BTreeSet<IpAddr>,
    /// Host-side devices of desired endpoints that neither exist nor have a namespace in which they
    /// could be made.
    pub missing_endpoints: BTreeSet<String>,
}

impl UnderlayState {
    /// Whether packets between nodes go through the device, as far as is known.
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

    /// Whether packets on the device have no Ethernet header.
    pub fn lacks_ethernet(&self, device: &str) -> bool {
        self.layer3.contains(device) || self.unsupported_link_layers.contains_key(device)
    }
}

/// The destination of each fallback, mapped to a subnet of the network through whose gateway it was routed.
pub type Fallbacks = BTreeMap<IpNet, IpNet>;

/// A chain of the host's firewall that drops the egress traffic of a whole subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EgressBlock {
    pub vni: Vni,
    pub subnet: IpNet,
    pub chain: ChainName,
    /// Whether the chain's default policy drops the traffic, and not a rule.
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

/// Other software on the UDP port of the underlay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedPort {
    /// The VNIs of its VXLAN devices on this host; `None` is a device for every VNI (`external`). It may
    /// have devices in other network namespaces, which cannot be seen.
    pub devices: BTreeMap<String, Option<u32>>,
}

/// An XFRM object of other software that affects the traffic of the overlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XfrmConflict {
    /// Whether traffic of the overlay could bypass the block policies unencrypted.
    pub leaks_cleartext: bool,
    /// The object, as `ip xfrm` names it.
    pub object: String,
    /// The effect on the overlay.
    pub effect: String,
}

/// The device of a local VTEP address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VtepDevice {
    pub device: String,
    /// Largest IP packet, bytes.
    pub mtu: u32,
}

/// The configured route to a peer's VTEP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnderlayRoute {
    /// Where packets may go next, in order, at least one: a gateway, or the VTEP itself on a directly
    /// connected network. Among several of equal cost the kernel chooses by a hash, which may cover
    /// ports (`fib_multipath_hash_policy`), so that no look-up tells the next hop of a packet.
    pub next_hops: Vec<Neighbour>,
    /// Largest IP packet that every next hop takes: the least of the devices' MTUs and the route's.
    pub mtu: u32,
}

impl UnderlayRoute {
    pub fn devices(&self) -> impl Iterator<Item = &str> + Clone {
        self.next_hops.iter().map(|hop| hop.device.as_str())
    }
}

/// Kernel features. They are probed where that is possible, and otherwise derived from the version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KernelFeatures {
    /// TCX links (6.6).
    pub tcx: bool,
    /// `BPF_F_ADJ_ROOM_DECAP_L3_*` (6.3).
    pub decap_l3: bool,
    /// `bpf_redirect_peer` clears the state that a packet carries from before (6.16, stable kernels
    /// of 2025).
    pub redirect_peer: bool,
    /// Endpoints have netkit devices, which take nothing from XDP.
    pub netkit: bool,
    /// The kernel has ESP, AES-GCM and xfrm interfaces, so encrypted networks can open. Without an
    /// encrypted network it is `false`, because the probe would load ESP.
    pub ipsec: bool,
    /// The kernel has IPv6.
    pub ipv6: bool,
    /// `net.ipv6.conf.DEV.force_forwarding` (6.17), which makes global forwarding unnecessary.
    pub force_forwarding: bool,
    /// The `nft` command exists, so the firewall can be set.
    pub nft: bool,
}
