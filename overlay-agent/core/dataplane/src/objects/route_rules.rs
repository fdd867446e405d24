//! The part of the gateway table that belongs to [routes](crate::routing::routers). It names no next
//! hop, so a failover between two other hosts does not change the table.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::Range,
};

use ipnet::IpNet;
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize};

use super::routing_rule::HOST_BACKEND_TABLES;
use crate::routing::routers::Destinations;

/// The IDs of the routing tables that belong to a [`RouteMark`].
pub const ROUTE_TABLES: Range<u32> = HOST_BACKEND_TABLES.start - 0x100..HOST_BACKEND_TABLES.start;

/// The highest byte of a packet mark, which selects a routing table. The other bytes remain available
/// to other software.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RouteMark(u8);

impl RouteMark {
    pub const MASK: u32 = 0xff00_0000;
    /// The mark whose table never has a next hop. The lower values belong to other features.
    pub const CLOSED: Self = Self(0x70);

    /// Iterates over the marks that can get a [`MarkPurpose`].
    pub fn assignable() -> impl Iterator<Item = Self> {
        (Self::CLOSED.0 + 1..u8::MAX).map(Self)
    }

    pub const fn value(self) -> u32 {
        (self.0 as u32) << 24
    }

    pub const fn table(self) -> u32 {
        ROUTE_TABLES.start + self.0 as u32
    }
}

/// The packets that have a [`RouteMark`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MarkPurpose {
    /// The packets that a route sends to another host.
    Route(Vni, String),
    /// The replies from the routers of a network. They need a mark for the reverse-path check.
    Replies(Vni),
    /// The packets that this host forwards as a router, with these fixed source addresses.
    Egress(Vec<IpAddr>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteRules {
    pub marks: BTreeMap<RouteMark, MarkPurpose>,
    pub networks: Vec<NetworkRoutes>,
    /// The destinations to which no route applies.
    pub reserved: BTreeSet<IpNet>,
    /// The destinations of the host's own routes, which a route to all destinations leaves alone.
    pub host_routes: BTreeSet<IpNet>,
    /// The host's public IPv6 LANs, which a route to the internet does not open.
    pub ipv6_lans: BTreeSet<IpNet>,
}

/// The routes of a network in which this host has a gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRoutes {
    pub vni: Vni,
    /// This host's own addresses in the network.
    pub addresses: Vec<IpAddr>,
    pub steered: Vec<SteeredRules>,
    pub served: Vec<ServedRules>,
    /// The local endpoints, each with its addresses. Empty unless `served` has a route.
    pub local_endpoints: Vec<(MacAddr, Vec<IpAddr>)>,
}

/// The rules of a [`SteeredRoute`](crate::routing::routers::SteeredRoute).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SteeredRules {
    pub name: String,
    pub destinations: Destinations,
    pub sources: BTreeSet<IpAddr>,
    pub undecided: BTreeSet<IpAddr>,
    pub mark: RouteMark,
}

/// The rules of a [`ServedRoute`](crate::routing::routers::ServedRoute).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedRules {
    pub destinations: Destinations,
    pub mark: RouteMark,
}

impl RouteRules {
    pub fn is_empty(&self) -> bool {
        self.networks.is_empty()
    }

    pub fn mark_for(&self, purpose: &MarkPurpose) -> Option<RouteMark> {
        let mut marks = self.marks.iter();
        marks.find_map(|(mark, it)| (it == purpose).then_some(*mark))
    }

    /// Iterates over the marks of [`MarkPurpose::Egress`], each with its fixed addresses.
    pub fn egress_marks(&self) -> impl Iterator<Item = (RouteMark, &[IpAddr])> {
        self.marks.iter().filter_map(|(mark, it)| match it {
            MarkPurpose::Egress(addresses) => Some((*mark, addresses.as_slice())),
            MarkPurpose::Route(..) | MarkPurpose::Replies(_) => None,
        })
    }
}
