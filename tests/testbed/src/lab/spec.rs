//! Builders that describe the topology, networks, nodes and containers of a lab.

use serde_json::{Map, Value};

use super::{SiteSpec, addressing::Family};

/// The description of a lab to build.
#[derive(Debug, Clone)]
pub struct Spec {
    pub topology: Topology,
    /// MTU of the underlay, in bytes.
    pub mtu: u32,
    pub networks: Vec<NetworkSpec>,
    /// The nodes. A node's index in the cluster is its position in this list, starting at 1.
    pub nodes: Vec<NodeSpec>,
    /// The sites behind NAT routers. A site's number is its position in this list, starting at 1.
    pub sites: Vec<SiteSpec>,
    /// Number of SAs per pair of nodes and direction.
    pub lanes: u8,
    /// The `[settings]` table of every node's data-plane file.
    pub settings: Map<String, Value>,
    /// Whether the underlay devices use segmentation and checksum offloads. Without offloads,
    /// captured frames are exactly what a physical link would carry.
    pub offloads: bool,
    /// Number of queues on each end of a node's link, if it has more than one.
    pub link_queues: Option<u32>,
    /// The nodes that must not borrow [`super::SparePrograms`].
    pub without_spare_programs: Vec<u32>,
}

/// The way in which the underlay connects the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    /// All nodes are on one switch, in the same subnet.
    Switch,
    /// Each node is in its own subnet, and one router connects the subnets.
    Router,
    /// Nodes 1 and 2 are linked directly by a veth pair. The lab cannot capture traffic on this
    /// link. The link serves benchmarks, and has no transmit queue.
    Cable,
}

/// The description of an overlay network in a lab.
#[derive(Debug, Clone)]
pub struct NetworkSpec {
    pub name: String,
    pub vni: u32,
    pub encrypted: bool,
    pub replicate: bool,
    pub mtu: Option<u32>,
    /// Whether endpoints get IPv4 addresses.
    pub ipv4: bool,
    pub ipv6: bool,
}

/// The description of a lab node.
#[derive(Debug, Clone)]
pub struct NodeSpec {
    /// Whether the node has an IPv4 VTEP.
    pub ipv4: bool,
    pub ipv6: bool,
    /// Whether the node uses only the kernel's bridge, VXLAN device and `ip xfrm` instead of the
    /// overlay's data plane.
    pub stock: bool,
    /// Whether the node connects to the switch or router through the two linked virtio NICs of a
    /// QEMU guest instead of a veth pair.
    pub virtio: bool,
    /// The node's position in a site. `None` if the node is attached directly to the underlay.
    pub site: Option<SiteHost>,
    pub containers: Vec<ContainerSpec>,
}

/// The position of a node in a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SiteHost {
    /// The number of the site, starting at 1.
    pub site: u8,
    /// The last byte of the node's private address, from 10 to 99.
    pub host: u8,
}

/// The description of a container on a lab node.
#[derive(Debug, Clone)]
pub struct ContainerSpec {
    /// The container's name, which must be unique in the lab.
    pub name: String,
    /// Names of the networks to attach to. The first gets the interface `eth0`, the second `eth1`,
    /// and so on.
    pub networks: Vec<String>,
}

impl Default for Spec {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the default value of the setting `map_sizes` in a lab. Creating or reading a map takes
/// time in proportion to its capacity.
pub fn small_map_sizes() -> Value {
    let maps = [
        "endpoints",
        "addresses",
        "peers",
        "memberships",
        "flood_lists",
        "sas",
    ];
    let tables = ["connections", "external_connections", "policy_connections"];
    let sizes = maps
        .map(|it| (it, 2048))
        .into_iter()
        .chain(tables.map(|it| (it, 16_384)));
    Map::from_iter(sizes.map(|(name, size)| (name.to_owned(), size.into()))).into()
}

impl Spec {
    /// Returns a spec with a switch and no nodes, an MTU of 1500, one SA per pair of nodes and
    /// direction, small BPF maps, and XDP off.
    pub fn new() -> Self {
        let mut settings = Map::new();
        // Emit an event for every drop, which helps to diagnose failing tests.
        settings.insert("event_sample".into(), 1.into());
        settings.insert("map_sizes".into(), small_map_sizes());
        Self {
            topology: Topology::Switch,
            mtu: 1500,
            networks: Vec::new(),
            nodes: Vec::new(),
            sites: Vec::new(),
            lanes: 1,
            settings,
            offloads: false,
            link_queues: None,
            without_spare_programs: Vec::new(),
        }
    }

    pub fn network(mut self, network: NetworkSpec) -> Self {
        self.networks.push(network);
        self
    }

    pub fn node(mut self, node: NodeSpec) -> Self {
        self.nodes.push(node);
        self
    }

    pub fn mtu(mut self, mtu: u32) -> Self {
        self.mtu = mtu;
        self
    }

    /// Adds a site, and makes the underlay a router that serves as the WAN between the sites.
    pub fn site(mut self, site: SiteSpec) -> Self {
        self.sites.push(site);
        self.routed()
    }

    pub fn lanes(mut self, lanes: u8) -> Self {
        self.lanes = lanes;
        self
    }

    pub fn routed(mut self) -> Self {
        self.topology = Topology::Router;
        self
    }

    pub fn cabled(mut self) -> Self {
        self.topology = Topology::Cable;
        self
    }

    pub fn offloads(mut self) -> Self {
        self.offloads = true;
        self
    }

    /// Gives the BPF maps of all nodes and agents their production sizes, and lets them grow.
    pub fn default_map_sizes(mut self) -> Self {
        self.settings.remove("map_sizes");
        self
    }

    /// Makes `nodes` start without pins, and load their BPF programs themselves.
    pub fn without_spare_programs(mut self, nodes: &[u32]) -> Self {
        self.without_spare_programs = nodes.into();
        self
    }

    /// Sets a value in the `[settings]` table of every node.
    pub fn setting(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.settings.insert(name.to_owned(), value.into());
        self
    }
}

impl NetworkSpec {
    /// Returns an unencrypted dual-stack network without broadcast and multicast replication.
    pub fn plain(name: &str, vni: u32) -> Self {
        Self {
            name: name.to_owned(),
            vni,
            encrypted: false,
            replicate: false,
            mtu: None,
            ipv4: true,
            ipv6: true,
        }
    }

    pub fn encrypted(name: &str, vni: u32) -> Self {
        Self {
            encrypted: true,
            ..Self::plain(name, vni)
        }
    }

    pub fn replicate(mut self) -> Self {
        self.replicate = true;
        self
    }

    pub fn mtu(mut self, mtu: u32) -> Self {
        self.mtu = Some(mtu);
        self
    }

    pub fn only(mut self, family: Family) -> Self {
        self.ipv4 = family == Family::V4;
        self.ipv6 = family == Family::V6;
        self
    }

    pub(super) fn families(&self) -> impl Iterator<Item = Family> {
        Family::enabled(self.ipv4, self.ipv6)
    }
}

impl Default for NodeSpec {
    fn default() -> Self {
        Self::new()
    }
}

impl NodeSpec {
    /// Returns a node with an IPv4 VTEP that runs the overlay's data plane.
    pub fn new() -> Self {
        Self {
            ipv4: true,
            ipv6: false,
            stock: false,
            virtio: false,
            site: None,
            containers: Vec::new(),
        }
    }

    /// Returns a node with an IPv4 VTEP that uses only standard kernel VXLAN and IPsec.
    pub fn stock() -> Self {
        Self {
            stock: true,
            ..Self::new()
        }
    }

    /// Gives the node an IPv6 VTEP instead of an IPv4 VTEP.
    pub fn v6(mut self) -> Self {
        self.ipv4 = false;
        self.ipv6 = true;
        self
    }

    /// Gives the node both an IPv4 and an IPv6 VTEP.
    pub fn dual(mut self) -> Self {
        self.ipv4 = true;
        self.ipv6 = true;
        self
    }

    /// Switches the node to an IPv6 VTEP if `family` is IPv6, and otherwise leaves it unchanged.
    pub fn family(self, family: Family) -> Self {
        match family {
            Family::V4 => self,
            Family::V6 => self.v6(),
        }
    }

    /// Places the node in a site. Sites have only IPv4.
    pub fn in_site(mut self, site: u8, host: u8) -> Self {
        self.site = Some(SiteHost { site, host });
        self
    }

    pub fn container(mut self, name: &str, networks: &[&str]) -> Self {
        self.containers.push(ContainerSpec {
            name: name.to_owned(),
            networks: networks.iter().map(|&network| network.to_owned()).collect(),
        });
        self
    }

    pub fn families(&self) -> impl Iterator<Item = Family> {
        Family::enabled(self.ipv4, self.ipv6)
    }
}
