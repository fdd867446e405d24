//! Parses rtnetlink link messages into the device attributes that the overlay uses.

use std::{fmt, net::IpAddr};

use overlay_dataplane::endpoint_name::lower_device_name;
use overlay_ebpf::abi::MacAddr;
use rtnetlink::packet_route::link::{
    AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InfoData, InfoKind, InfoNetkit, InfoVxlan, InfoXfrm,
    LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage, LinkXdp,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkDevice {
    pub index: u32,
    pub name: String,
    pub kind: LinkKind,
    /// The [nsid](crate::rtnl::netns_id) of the peer device's namespace, if the peer is in
    /// a different namespace.
    pub(crate) peer_netns_id: Option<i32>,
    pub mac: Option<MacAddr>,
    /// The device's MTU in bytes.
    pub mtu: u32,
    /// The largest MTU that the driver accepts, if it has a limit.
    pub max_mtu: Option<u32>,
    /// The IPv6 MTU (`net.ipv6.conf.DEV.mtu`), which router advertisements can lower below `mtu`.
    pub(crate) ipv6_mtu: Option<u32>,
    pub up: bool,
    pub loopback: bool,
    pub link_layer: LinkLayer,
    /// The ifindex of the bridge, bond or VRF to which the device is enslaved.
    pub master: Option<u32>,
    /// The ifindex of the device's link (`IFLA_LINK`), such as the parent of a VLAN device.
    pub(crate) link: Option<u32>,
    /// The kind of the root qdisc. It is `noop` until the device comes up.
    pub(crate) qdisc: Option<String>,
    /// The device's alias, as set by `ip link set … alias`.
    pub alias: Option<String>,
    /// The device's group, as set by `ip link set … group`.
    pub(crate) group: u32,
    /// Size limit in bytes for GSO packets that the device transmits without software segmentation.
    pub(crate) gso_max_size: Option<u32>,
    /// The separate GSO size limit for IPv4, available since Linux 6.3.
    pub(crate) gso_ipv4_max_size: Option<u32>,
    /// ID of the attached XDP program in any mode, or 0 if there is none.
    pub(crate) xdp_program: u32,
    /// Whether the device's driver is virtio_net.
    pub(crate) virtio: bool,
    /// The IPv6 address generation mode, or `None` if the device has no IPv6 support.
    pub(crate) addr_gen: Option<In6AddrGenMode>,
}

/// The link-layer header that precedes the IP header on a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkLayer {
    Ethernet,
    /// Packets have no link-layer header.
    None,
    /// A link-layer header other than Ethernet.
    Other(LinkLayerType),
}

impl LinkLayer {
    fn new(kind: LinkLayerType, flags: LinkFlags) -> Self {
        use LinkLayerType as T;
        match kind {
            T::Ether | T::Loopback => Self::Ethernet,
            T::None | T::Ppp | T::Rawip | T::Tunnel | T::Tunnel6 | T::Sit => Self::None,
            // A GRE tunnel without a remote address is not point-to-point, and uses its tunnel
            // header as the link-layer header (`ipgre_tunnel_init`, net/ipv4/ip_gre.c;
            // `ip6gre_tunnel_init`).
            T::Ipgre | T::Ip6gre if flags.contains(LinkFlags::PointToPoint) => Self::None,
            other => Self::Other(other),
        }
    }
}

/// A device's kind (`IFLA_INFO_KIND`), with the attributes specific to that kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkKind {
    /// A veth device. `peer` is the ifindex of its peer, in the peer's namespace.
    Veth {
        peer: Option<u32>,
    },
    /// A netkit device. `peer` is the ifindex of its peer, in the peer's namespace.
    Netkit {
        peer: Option<u32>,
        /// Bytes reserved in front of each packet for additional headers.
        headroom: u16,
    },
    Xfrm {
        if_id: u32,
    },
    Vxlan(Vxlan),
    /// Any other kind, identified by the kernel's name for it.
    Other(String),
    /// A device without a kind, such as a physical NIC or loopback.
    Plain,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Vxlan {
    /// The VNI, or 0 if the device is in `external` mode.
    pub vni: u32,
    /// UDP destination port.
    pub port: u16,
    /// Whether the device is in `external` (collect_metadata) mode.
    pub external: bool,
    /// Whether the device accepts a zero UDP checksum over IPv6 (RFC 6935).
    pub zero_checksum6_rx: bool,
}

impl LinkKind {
    /// Returns whether the device is one side of a veth or netkit pair.
    pub fn is_pair(&self) -> bool {
        matches!(self, Self::Veth { .. } | Self::Netkit { .. })
    }

    /// Returns the ifindex of a veth or netkit device's peer, in the peer's namespace.
    pub fn peer_index(&self) -> Option<u32> {
        match self {
            Self::Veth { peer } | Self::Netkit { peer, .. } => *peer,
            _ => None,
        }
    }
}

impl fmt::Display for LinkKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Veth { .. } => f.write_str("a veth device"),
            Self::Netkit { .. } => f.write_str("a netkit device"),
            Self::Xfrm { if_id } => write!(f, "an XFRM interface with if_id {if_id:#x}"),
            Self::Vxlan(vxlan) => write!(f, "a VXLAN device on port {}", vxlan.port),
            Self::Other(kind) => write!(f, "a {kind} device"),
            Self::Plain => f.write_str("a hardware device"),
        }
    }
}

impl LinkDevice {
    /// Whether the device is of a kind that connects a container or a virtual machine to a bridge.
    pub fn leads_to_guest(&self) -> bool {
        self.kind.is_pair() || self.kind == LinkKind::Other("tun".into())
    }

    /// Returns whether this is the upper device of a shaped endpoint.
    pub fn is_upper_device(&self) -> bool {
        lower_device_name(&self.name).is_some() && self.has_kind("macvlan")
    }

    /// Returns whether this is an ifb device of the CNI plugin `bandwidth`. Such a device returns
    /// each frame to the endpoint that it came from.
    pub fn is_bandwidth_queue(&self) -> bool {
        self.name.starts_with("bwp") && self.has_kind("ifb")
    }

    pub(crate) fn has_kind(&self, name: &str) -> bool {
        matches!(&self.kind, LinkKind::Other(kind) if kind == name)
    }

    /// Whether the device may encapsulate a packet and route the result within one transmission.
    /// WireGuard and tun devices queue the packet first.
    pub(crate) fn may_be_tunnel(&self) -> bool {
        const OTHER_KINDS: [&str; 12] = [
            "bond",
            "bridge",
            "dummy",
            "ifb",
            "ipvlan",
            "macvlan",
            "macvtap",
            "team",
            "tun",
            "vlan",
            "vrf",
            "wireguard",
        ];
        match &self.kind {
            LinkKind::Veth { .. } | LinkKind::Netkit { .. } | LinkKind::Plain => false,
            LinkKind::Xfrm { .. } | LinkKind::Vxlan(_) => true,
            LinkKind::Other(kind) => !OTHER_KINDS.contains(&kind.as_str()),
        }
    }

    /// Returns the device's effective MTU for the family of `address`.
    pub fn mtu_for(&self, address: IpAddr) -> u32 {
        match (address, self.ipv6_mtu) {
            (IpAddr::V6(_), Some(mtu)) if mtu > 0 => mtu.min(self.mtu),
            _ => self.mtu,
        }
    }

    pub(crate) fn from_message(message: &LinkMessage) -> Self {
        let mut device = Self {
            index: message.header.index,
            name: String::new(),
            kind: LinkKind::Plain,
            peer_netns_id: None,
            mac: None,
            mtu: 0,
            max_mtu: None,
            ipv6_mtu: None,
            up: message.header.flags.contains(LinkFlags::Up),
            loopback: message.header.link_layer_type == LinkLayerType::Loopback,
            link_layer: LinkLayer::new(message.header.link_layer_type, message.header.flags),
            master: None,
            link: None,
            qdisc: None,
            alias: None,
            group: 0,
            gso_max_size: None,
            gso_ipv4_max_size: None,
            xdp_program: 0,
            virtio: false,
            addr_gen: None,
        };
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => device.name.clone_from(name),
                LinkAttribute::Mtu(mtu) => device.mtu = *mtu,
                LinkAttribute::GsoMaxSize(size) => device.gso_max_size = Some(*size),
                LinkAttribute::GsoIpv4MaxSize(size) => device.gso_ipv4_max_size = Some(*size),
                LinkAttribute::Address(address) => {
                    device.mac = address.as_slice().try_into().ok().map(MacAddr);
                }
                LinkAttribute::Link(index) => device.link = Some(*index),
                LinkAttribute::Qdisc(kind) => device.qdisc = Some(kind.clone()),
                LinkAttribute::LinkNetNsId(number) => device.peer_netns_id = Some(*number),
                LinkAttribute::Controller(index) => device.master = Some(*index),
                LinkAttribute::Xdp(parts) => {
                    device.xdp_program = parts
                        .iter()
                        .find_map(|part| match part {
                            LinkXdp::ProgId(program) => Some(*program),
                            _ => None,
                        })
                        .unwrap_or(0);
                }
                LinkAttribute::MaxMtu(max) => device.max_mtu = (*max > 0).then_some(*max),
                LinkAttribute::ParentDevBusName(bus) => device.virtio = bus == "virtio",
                LinkAttribute::Group(group) => device.group = *group,
                LinkAttribute::IfAlias(alias) => device.alias = Some(alias.clone()),
                LinkAttribute::LinkInfo(infos) => device.kind = parse_kind(infos),
                LinkAttribute::AfSpecUnspec(families) => {
                    device.addr_gen = find_ipv6_setting(families, |setting| match setting {
                        AfSpecInet6::AddrGenMode(mode) => Some(*mode),
                        _ => None,
                    });
                    device.ipv6_mtu = find_ipv6_setting(families, |setting| match setting {
                        AfSpecInet6::DevConf(settings) => settings.mtu6.try_into().ok(),
                        _ => None,
                    });
                }
                _ => {}
            }
        }
        if let LinkKind::Veth { peer } | LinkKind::Netkit { peer, .. } = &mut device.kind {
            *peer = device.link;
        }
        device
    }
}

fn parse_kind(infos: &[LinkInfo]) -> LinkKind {
    let mut kind = LinkKind::Plain;
    for info in infos {
        match info {
            LinkInfo::Kind(InfoKind::Veth) => kind = LinkKind::Veth { peer: None },
            LinkInfo::Kind(InfoKind::Netkit) => {
                kind = LinkKind::Netkit {
                    peer: None,
                    headroom: 0,
                };
            }
            LinkInfo::Kind(InfoKind::Xfrm) => kind = LinkKind::Xfrm { if_id: 0 },
            LinkInfo::Kind(InfoKind::Vxlan) => kind = LinkKind::Vxlan(Vxlan::default()),
            LinkInfo::Kind(other) => kind = LinkKind::Other(other.to_string()),
            // The kernel emits `IFLA_INFO_KIND` before `IFLA_INFO_DATA`, so `kind` is already set
            // here.
            LinkInfo::Data(InfoData::Xfrm(data)) => {
                for item in data {
                    if let (LinkKind::Xfrm { if_id }, InfoXfrm::IfId(found)) = (&mut kind, item) {
                        *if_id = *found;
                    }
                }
            }
            LinkInfo::Data(InfoData::Netkit(data)) => {
                for item in data {
                    if let (LinkKind::Netkit { headroom, .. }, InfoNetkit::Headroom(found)) =
                        (&mut kind, item)
                    {
                        *headroom = *found;
                    }
                }
            }
            LinkInfo::Data(InfoData::Vxlan(data)) => {
                if let LinkKind::Vxlan(vxlan) = &mut kind {
                    for item in data {
                        match item {
                            InfoVxlan::Id(vni) => vxlan.vni = *vni,
                            InfoVxlan::Port(port) => vxlan.port = *port,
                            InfoVxlan::CollectMetadata(external) => vxlan.external = *external,
                            InfoVxlan::UdpZeroCsumRx(accepted) => {
                                vxlan.zero_checksum6_rx = *accepted;
                            }
                            _ => {}
                        }
                    }
                }
            }
            _ => {}
        }
    }
    kind
}

/// Returns the first value that `find` extracts from the device's IPv6 attributes.
fn find_ipv6_setting<T>(
    families: &[AfSpecUnspec],
    find: impl Fn(&AfSpecInet6) -> Option<T>,
) -> Option<T> {
    families.iter().find_map(|family| match family {
        AfSpecUnspec::Inet6(settings) => settings.iter().find_map(&find),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use rtnetlink::{LinkMessageBuilder, LinkVxlan, LinkXfrm};

    use super::*;

    #[test]
    fn vxlan_attributes_are_read() {
        let message = LinkMessageBuilder::<LinkVxlan>::new("ovl-gro")
            .port(4790)
            .collect_metadata(true)
            .udp_zero_csum6_rx(true)
            .build();
        let device = LinkDevice::from_message(&message);
        assert_eq!(device.name, "ovl-gro");
        assert_eq!(
            device.kind,
            LinkKind::Vxlan(Vxlan {
                vni: 0,
                port: 4790,
                external: true,
                zero_checksum6_rx: true
            })
        );
    }

    #[test]
    fn link_layer_is_derived_from_type_and_flags() {
        let p2p = LinkFlags::PointToPoint;
        for (kind, flags, expected) in [
            (
                LinkLayerType::Ether,
                LinkFlags::empty(),
                LinkLayer::Ethernet,
            ),
            (LinkLayerType::None, LinkFlags::empty(), LinkLayer::None),
            (LinkLayerType::Ppp, p2p, LinkLayer::None),
            (LinkLayerType::Ipgre, p2p, LinkLayer::None),
            (
                LinkLayerType::Ipgre,
                LinkFlags::empty(),
                LinkLayer::Other(LinkLayerType::Ipgre),
            ),
            (
                LinkLayerType::Infiniband,
                LinkFlags::empty(),
                LinkLayer::Other(LinkLayerType::Infiniband),
            ),
        ] {
            assert_eq!(LinkLayer::new(kind, flags), expected, "{kind}");
        }
    }

    #[test]
    fn xfrm_if_id_is_read() {
        let message = LinkMessageBuilder::<LinkXfrm>::new("ovl-xfrm")
            .if_id(7)
            .up()
            .build();
        let device = LinkDevice::from_message(&message);
        assert!(device.up);
        assert_eq!(device.kind, LinkKind::Xfrm { if_id: 7 });
    }
}
