//! Routes, which send selected traffic through one of several routers: to an exit node, or to a host
//! with a fixed egress address. The managers store each route in a row of its network.

pub mod admission;

use std::net::IpAddr;

use overlay_cluster::{
    id::NodeId,
    replicated::view::ClusterView,
    rows::{
        ManagerRowValue, RowFields, RowKey, RowReaders, RowSubject, RowValue,
        log::{RowWrite, Rows},
        network_row::NetworkRow,
    },
};
use overlay_dataplane::routing::routers::Destinations;
use overlay_ebpf::abi::Vni;
use overlay_policy::{LabelSelector, retained};
use serde::{Deserialize, Serialize};

/// The endpoint label with which a container chooses a route by its name.
pub const ROUTE_LABEL: &str = "overlay.route";
/// The word with which a host chooses no route. No route can have this name.
pub const NO_ROUTE: &str = "none";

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
    const KIND: &'static str = retained::ROUTE_KIND;
}

impl ManagerRowValue for Route {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl Route {
    /// The first release that follows this row.
    pub const MIN_RELEASE: (u32, u32) = (0, 8);

    /// Returns the network of a route's row, or `None` if the row is of another kind.
    pub fn network_of_row(key: &RowKey) -> Option<Vni> {
        NetworkRow::<Self>::id_of_row(key).map(|(network, _)| network)
    }

    fn from_row(key: &RowKey, fields: &RowFields) -> Self {
        Self {
            name: key.name.to_string(),
            ..fields.read()
        }
    }

    pub fn by_name(rows: &Rows, network: Vni, name: &str) -> Option<Self> {
        let key = NetworkRow::<Self>::key(network, name);
        rows.get(&key).map(|row| Self::from_row(&key, &row.fields))
    }

    /// Iterates over the routes of one network, sorted by name.
    pub fn in_network(rows: &Rows, network: Vni) -> impl Iterator<Item = Self> {
        NetworkRow::<Self>::in_network(rows, network).map(|row| Self {
            name: row.name,
            ..row.attributes
        })
    }

    /// Iterates over the routes in `network` that list the view's node as a router.
    pub fn served_by(view: &ClusterView, network: Vni) -> impl Iterator<Item = Self> {
        let routes = Self::in_network(&view.rows, network);
        routes.filter(|route| route.routers.iter().any(|it| it.node == view.node))
    }

    /// Returns the routes of removed networks, each with its network's [retained name](retained::retained_name).
    pub fn retained(rows: &Rows, network: Option<&str>) -> Vec<(String, Self)> {
        let copies = retained::route_copies(rows, network);
        let routes = copies
            .map(|(network, key, row)| (network.to_owned(), Self::from_row(key, &row.fields)));
        routes.collect()
    }

    /// Builds the write that creates or replaces the route. The leader [checks](admission::check) it.
    pub fn to_row_write(&self, rows: &Rows, network: Vni) -> RowWrite {
        RowWrite::set(rows, RowSubject::Network(network), &self.name, self)
    }

    pub fn removal(rows: &Rows, network: Vni, name: &str) -> RowWrite {
        removal_of(rows, NetworkRow::<Self>::key(network, name))
    }

    /// Builds the write that removes a route of the removed network with the name `network`.
    pub fn retained_removal(rows: &Rows, network: &str, name: &str) -> RowWrite {
        let key = RowKey::new::<Self>(RowSubject::Cluster, name);
        removal_of(rows, retained::copy_key(network, &key))
    }
}

fn removal_of(rows: &Rows, key: RowKey) -> RowWrite {
    let version = rows.get(&key).map_or(0, |row| row.version);
    RowWrite {
        expected_versions: [(key.clone(), version)].into(),
        rows: [(key, None)].into(),
    }
}
