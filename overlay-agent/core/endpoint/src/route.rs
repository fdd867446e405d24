//! Routes, which send selected traffic through one of several routers: to an exit node, or to a host
//! with a fixed egress address. The managers store each route in a row of its network.

use std::net::IpAddr;

use overlay_cluster::{
    id::NodeId,
    rows::{ManagerRowValue, RowReaders, RowValue},
};
use overlay_dataplane::routing::routers::Destinations;
use overlay_policy::LabelSelector;
use serde::{Deserialize, Serialize};

/// The endpoint label with which a container chooses a route by its name.
pub const ROUTE_LABEL: &str = "overlay.route";

/// The row's subject is the network, and the row's name is the route's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    pub name: String,
    pub destinations: Destinations,
    /// The routers, in the order of preference.
    pub routers: Vec<Router>,
    /// The endpoints that use the route. If `None`, each endpoint can choose it with [`ROUTE_LABEL`].
    pub selector: Option<RouteSelector>,
    /// Whether the leader maintains the route for an orchestrator.
    pub is_orchestrated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Router {
    pub node: NodeId,
    /// The source address that the destinations see, at most one for each IP family.
    pub addresses: Vec<IpAddr>,
}

/// Matches the endpoints as a network policy's peer does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteSelector {
    pub namespaces: LabelSelector,
    pub endpoints: LabelSelector,
}

impl RowValue for Route {
    const KIND: &'static str = "route";
}

impl ManagerRowValue for Route {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl Route {
    /// The first release that follows this row.
    pub const MIN_RELEASE: (u32, u32) = (0, 8);
}
