//! The desired state for destinations that other hosts route: standby routers, exit nodes and fixed
//! egress addresses.
//!
//! The sender's host forwards a selected connection to the router, and replaces the source with its
//! own address in the network (SNAT). The router translates the connection again. Replies thus pass
//! the connection tracking of both hosts, and a container's inbound connections keep their own path.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize};

/// The link-local and multicast addresses, to which no route applies.
pub const LINK_SCOPED: [IpNet; 4] = [
    ipv4([169, 254, 0, 0], 16),
    ipv4([224, 0, 0, 0], 4),
    ipv6(0xfe80, 10),
    ipv6(0xff00, 8),
];

/// A shorter prefix is a part of a default route, such as `128.0.0.0/1` or `2000::/3`.
pub const MIN_SPECIFIC_LENGTH: u8 = 8;

/// The private ranges, and the metadata services of Oracle Cloud and Azure.
const PRIVATE: [IpNet; 7] = [
    ipv4([10, 0, 0, 0], 8),
    ipv4([100, 64, 0, 0], 10),
    ipv4([168, 63, 129, 16], 32),
    ipv4([172, 16, 0, 0], 12),
    ipv4([192, 0, 0, 0], 24),
    ipv4([192, 168, 0, 0], 16),
    ipv6(0xfc00, 7),
];

/// Whether `destination` is a default route, or a part of one.
pub fn is_internet(destination: &IpNet) -> bool {
    destination.prefix_len() < MIN_SPECIFIC_LENGTH && !PRIVATE.contains(destination)
}

/// Returns the ranges that a router keeps closed, although `destinations` contain them: the private
/// ranges, and the router's `ipv6_lans`. Only a destination within such a range opens it.
pub fn closed_within(
    destinations: &[IpNet],
    ipv6_lans: impl IntoIterator<Item = IpNet>,
) -> Vec<IpNet> {
    let private = destinations.iter().flat_map(|destination| {
        (PRIVATE.into_iter()).filter(move |it| it != destination && destination.contains(it))
    });
    let mut closed = Vec::from_iter(private);
    if destinations.iter().any(is_internet) {
        closed.extend(ipv6_lans);
    }
    closed
}

/// Selects one of several routes, each of which comes with its matching destination. The longest
/// destination wins, and then the first route.
pub fn select_route<T>(matches: impl Iterator<Item = (T, IpNet)>) -> Option<(T, IpNet)> {
    matches.min_by_key(|(_, destination)| Reverse(destination.prefix_len()))
}

/// Whether the host reaches a bridge's `guests` directly, although a route's `destination` overlaps
/// them. Only a destination within the guests' subnet overrides the bridge.
pub fn spares_guests(destination: IpNet, guests: IpNet) -> bool {
    guests.prefix_len() > destination.prefix_len()
}

const fn ipv4(octets: [u8; 4], length: u8) -> IpNet {
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::from_octets(octets), length))
}

const fn ipv6(first: u16, length: u8) -> IpNet {
    let address = Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0);
    IpNet::V6(Ipv6Net::new_assert(address, length))
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Routers {
    /// The source addresses that routers may use beyond those in [`Routing::owned`](super::Routing::owned).
    pub sources: BTreeSet<RouterSource>,
    /// The routes that this host or its endpoints use, sorted by network and name. If several apply to
    /// a packet, [`select_route`] decides.
    pub steered: Vec<SteeredRoute>,
    /// The routes for which this host is a router, whether or not a sender uses it now.
    pub served: Vec<ServedRoute>,
    /// The LANs of this host whose machines see a sender's overlay address.
    pub lans_without_snat: BTreeSet<IpNet>,
    /// The LANs of other hosts whose machines can connect to this host's overlay address, whether or not
    /// the host routes them.
    pub answered: BTreeSet<AnsweredLan>,
    /// Whether the node has been removed, so that no router will respond again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_node_removed: bool,
}

impl Routers {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn steered_in(&self, vni: Vni) -> impl Iterator<Item = &SteeredRoute> {
        self.steered.iter().filter(move |it| it.vni == vni)
    }

    /// Whether this host or an endpoint uses a route to all destinations.
    pub fn steers_everything(&self) -> bool {
        let mut destinations = self.steered.iter().flat_map(|it| &it.destinations.included);
        destinations.any(|it| it.prefix_len() == 0)
    }

    /// Whether the host's own connections use a route.
    pub fn steers_host(&self) -> bool {
        self.steered.iter().any(|it| it.includes_host)
    }

    pub fn serves_internet(&self) -> bool {
        self.served
            .iter()
            .any(|it| it.destinations.include_internet())
    }

    pub fn served_in(&self, vni: Vni) -> impl Iterator<Item = &ServedRoute> {
        self.served.iter().filter(move |it| it.vni == vni)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AnsweredLan {
    pub vni: Vni,
    pub subnet: IpNet,
    /// The address of the router that gets the replies. Without one, the host drops them.
    pub via: Option<IpAddr>,
}

/// Permits a router's gateway to send packets from a subnet outside the network. The gateway can be
/// this host's own. A longer prefix that is a network's subnet or another owner's takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RouterSource {
    pub vni: Vni,
    pub mac: MacAddr,
    pub subnet: IpNet,
    pub scope: SourceScope,
}

/// The receivers that accept a [`RouterSource`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceScope {
    /// Any endpoint. This applies to each router of a LAN.
    Endpoints,
    /// Only gateways. This applies to the replies on a [`SteeredRoute`].
    Gateways,
}

/// The addresses to which a route leads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Destinations {
    pub included: BTreeSet<IpNet>,
    pub excluded: BTreeSet<IpNet>,
}

impl Destinations {
    /// Whether the prefixes include a default route, or a part of one.
    pub fn include_internet(&self) -> bool {
        self.included.iter().any(is_internet)
    }

    /// Returns the longest included prefix that contains `to`, unless an excluded prefix contains it.
    pub fn longest_match(&self, to: impl Into<IpNet>) -> Option<IpNet> {
        let to = to.into();
        let is_excluded = self.excluded.iter().any(|it| it.contains(&to));
        let matching = self.included.iter().filter(|it| it.contains(&to));
        let longest = matching.max_by_key(|it| it.prefix_len());
        longest.copied().filter(|_| !is_excluded)
    }

    /// Whether a router that has links to the `direct` subnets refuses to forward to `address`, although
    /// the prefixes contain it.
    pub fn is_closed(&self, address: IpAddr, direct: &[IpNet]) -> bool {
        self.longest_match(address).is_some_and(|prefix| {
            let ipv6_lans = direct.iter().copied().filter(|it| it.addr().is_ipv6());
            let closed = closed_within(&[prefix], ipv6_lans);
            closed.iter().any(|it| it.contains(&address))
        })
    }
}

/// A route on the sender's host. The selected traffic goes to the next hop, or is dropped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SteeredRoute {
    pub vni: Vni,
    pub name: String,
    pub destinations: Destinations,
    /// The addresses of the local endpoints that use the route.
    pub sources: BTreeSet<IpAddr>,
    /// The addresses of the local endpoints whose labels are not known yet. The host drops their
    /// traffic to the destinations.
    pub undecided: BTreeSet<IpAddr>,
    /// Whether the host's own connections use the route.
    pub includes_host: bool,
    pub next_hop: NextHop,
}

impl SteeredRoute {
    /// Returns the route that applies to all of `to`, and its matching destination.
    pub fn select<'a>(
        routes: impl IntoIterator<Item = &'a Self>,
        to: IpNet,
    ) -> Option<(&'a Self, IpNet)> {
        let routes = routes.into_iter();
        select_route(routes.filter_map(|it| Some((it, it.destinations.longest_match(to)?))))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NextHop {
    /// No router responds.
    Unavailable,
    /// This host is the router in use, and has a [`ServedRoute`] with the same name.
    Local,
    /// Another host's gateway. Traffic of an IP family without an address here is dropped.
    Remote {
        mac: MacAddr,
        addresses: Vec<IpAddr>,
    },
}

/// A route on a router. The router forwards the connections that other hosts' gateways open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedRoute {
    pub vni: Vni,
    pub name: String,
    pub destinations: Destinations,
    /// The source address that the destinations see, for each IP family. Without one, the router uses
    /// the address of its outgoing interface.
    pub addresses: Vec<IpAddr>,
}
