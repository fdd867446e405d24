//! Describes a router group as this node sees it.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use ipnet::IpNet;
use overlay_cluster::id::NodeId;
use overlay_dataplane::routing::routers::Destinations;
use overlay_ebpf::abi::{MacAddr, Vni};

/// A destination with its routers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterGroup {
    pub vni: Vni,
    pub name: GroupName,
    pub destinations: Destinations,
    /// The routers that are members of the cluster, in the order of preference.
    pub routers: Vec<GroupRouter>,
    pub users: GroupUsers,
    /// The position of the router that gets this node's packets. That router may not respond.
    pub(super) next_hop: Option<usize>,
}

impl RouterGroup {
    /// Returns the router that carries this node's traffic. `None` if no router works, or if this node
    /// does not use the group.
    pub fn in_use(&self) -> Option<&GroupRouter> {
        self.next_hop().filter(|it| it.state.is_usable())
    }

    pub(super) fn next_hop(&self) -> Option<&GroupRouter> {
        self.routers.get(self.next_hop?)
    }

    pub(super) fn router(&self, node: NodeId) -> Option<&GroupRouter> {
        self.routers.iter().find(|it| it.node == node)
    }
}

/// Identifies a group within its network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupName {
    Lan(IpNet),
    /// The group without routers that takes all outside traffic of the users who name a missing route.
    UnknownRoute,
    Route(String),
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lan(subnet) => write!(f, "subnet {subnet}"),
            Self::UnknownRoute => f.write_str("an unknown route"),
            Self::Route(name) => write!(f, "route {name}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupRouter {
    pub node: NodeId,
    pub state: RouterState,
    /// The source addresses that a route's destinations see.
    pub fixed_addresses: Vec<IpAddr>,
    /// The MAC address of the router's gateway.
    pub mac: MacAddr,
    /// The addresses of the router's gateway. Empty if this node does not know the gateway.
    pub gateway_addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouterState {
    /// The router is this node, or its data path passes the health check.
    Responding,
    /// The router has a gateway. This node does not check it, because it has no choice to make.
    Unprobed,
    Unresponsive,
    /// The router has reported a missing fixed address, a lost link, or a missing default route.
    Withdrawn,
    /// The router has no gateway in the network, or this node has no path to the router.
    NoGateway,
    /// This node does not accept the router's grant.
    Refused,
}

impl RouterState {
    pub const fn is_usable(self) -> bool {
        matches!(self, Self::Responding | Self::Unprobed)
    }

    /// Whether the data plane can send packets to the router.
    pub(super) const fn is_addressable(self) -> bool {
        !matches!(self, Self::NoGateway | Self::Refused)
    }
}

/// The senders on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupUsers {
    /// The addresses of the containers that use a route, each with the endpoint's name.
    pub endpoints: BTreeMap<IpAddr, String>,
    /// The addresses of the containers whose labels are not known yet, each with the endpoint's name.
    pub undecided: BTreeMap<IpAddr, String>,
    /// Whether this node has containers in the network, and all of them use the group. This applies
    /// only to a LAN.
    pub includes_all_containers: bool,
    pub includes_host: bool,
}

impl GroupUsers {
    /// Whether any traffic needs a router.
    pub fn has_senders(&self) -> bool {
        self.includes_host || self.includes_all_containers || !self.endpoints.is_empty()
    }
}

/// The origin of a connection on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    Host,
    /// The container with this network and address.
    Endpoint(Vni, IpAddr),
}

/// A change of the router that this node uses. Each node is given by its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterChange {
    pub network: String,
    pub group: GroupName,
    pub from: Option<String>,
    pub to: Option<String>,
}

impl fmt::Display for RouterChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in network {} ", self.group, self.network)?;
        match (&self.from, &self.to) {
            (Some(from), Some(to)) => write!(f, "moved from router {from} to router {to}"),
            (None, Some(to)) => write!(f, "works again through router {to}"),
            (_, None) => f.write_str("has no working router"),
        }
    }
}
